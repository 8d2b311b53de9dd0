"""`run` hands the paths of copies to a job on this machine, with its own daemon or the node's."""

import json
import os
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from testbed.box import wait_until
from tests.support.inputs.mock_hub import MockHub, commit_of, fill_cache
from tests.support.run.closing_report import without_report
from tests.support.run.jobs import LARGE, SWARMCACHE, node, pack, run, saved_below, socket
from tests.support.trees import write

__all__ = ["node", "socket"]  # fixtures

pytestmark = pytest.mark.slow

JOB = """
import json, os, sys
hub = os.environ["HF_HUB_CACHE"] + "/models--org--model"
by_name = f"{hub}/snapshots/{open(hub + '/refs/main').read()}/weights"
files = [sys.argv[1], os.environ["IMAGES"] + "/image", sys.argv[2] + "/weights", by_name]
print(json.dumps({
    "arguments": sys.argv[1:],
    "contents": [open(each).read() for each in files],
    "places": [os.path.realpath(each) for each in [*files, sys.prefix]],
    "command": os.popen("swarmcache --version").read(),
    "path": os.environ["PATH"].split(":"),
}))
"""


@pytest.mark.smoke
def test_a_job_without_swarmcache_gets_copies_of_all_its_inputs(tmp_path):
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "venv"], check=True)
    (tmp_path / "train.hdf").write_text("rows")
    fill_cache(tmp_path / "project", model := {"weights": b"floats"})
    with open(tmp_path / "venv/bin/activate", "a") as script:
        script.write(f"export HF_HUB_CACHE={tmp_path}/project")
    pack(tmp_path)
    options = ["--env=venv", "--data=D=train.hdf", "--data=M=hf://org/model"]

    done = run(
        tmp_path, *options, "--extract=IMAGES=images.tar", "python", "-c", JOB, "{D}", "{M}", "{X}"
    )

    assert (done.returncode, without_report(done.stderr).count("\n")) == (0, 4), done.stderr
    seen = json.loads(done.stdout)
    assert list(map(os.path.basename, seen["arguments"])) == ["train.hdf", commit_of(model), "{X}"]
    assert seen["contents"] == ["rows", "pixels", "floats", "floats"]
    assert all(place.startswith(f"{tmp_path}/cache/") for place in seen["places"]), seen
    assert seen["command"].startswith("swarmcache ") and str(SWARMCACHE.parent) not in seen["path"]
    assert not os.path.exists(seen["arguments"][0]) and saved_below(tmp_path) == {}


@pytest.mark.parametrize(
    ("option", "text"),
    [
        ("--data=D=imgae", "--data D: '{}/imgae': No such file"),
        ("--extract=A=image", "--extract A: '{}/image': cannot extract it"),
        ("--env=.", "it is not a Python environment"),
        ("--env=broken", "its base Python is missing: /no/python"),
        ("--data=M=hf://org/absent", "'hf://org/absent': "),
    ],
)
def test_an_unusable_path_stops_the_job_before_it_starts(option, text, node, tmp_path):
    pack(tmp_path)
    (tmp_path / "broken/bin").mkdir(parents=True)
    (tmp_path / "broken/pyvenv.cfg").touch()
    (tmp_path / "broken/bin/python").symlink_to("/no/python")

    done = run(tmp_path, option, "echo", "started", socket=node.socket)

    assert (done.returncode, done.stdout) == (1, "")
    assert text.format(tmp_path) in done.stderr


@pytest.mark.parametrize("permanent", [False, True])
def test_results_that_are_written_into_a_copy_are_saved(permanent, request, tmp_path):
    (tmp_path / "project/deep/leaf").mkdir(parents=True)
    (tmp_path / "project/code").write_text("code")
    pack(tmp_path)
    task = """set -e; echo new > project/late; touch -d '1 hour ago' project/late
        swarmcache get --strict project; cd {P}; test -e late
        mkdir out __pycache__ .cache; touch x.lock DONE .cache/CACHEDIR.TAG
        printf 1 | tee out/model.pt __pycache__/a .cache/a {A}index; ln -s model.pt out/latest
        cp -p code deep/leaf/backup; touch -r code deep/leaf"""
    socket = request.getfixturevalue("node").socket if permanent else None
    options = ["--data=P=project", "--extract=A=images.tar"]

    done = run(tmp_path, *options, "sh", "-c", task, socket=socket)

    assert done.returncode == 0, done.stderr
    assert saved_below(tmp_path) == {
        **{"P/out/model.pt": "1", "P/out/latest": "model.pt", "P/DONE": ""},
        **{"P/deep/leaf/backup": "code", "A/index": "1"},
    }
    text = f"--data P: the job wrote 'DONE' and 3 more files into the copy; saved in {tmp_path}/"
    assert text in done.stderr
    assert sorted(os.listdir(tmp_path / "project")) == ["code", "deep", "late"]


def test_results_go_to_the_home_directory_if_the_current_one_cannot_take_them(node, tmp_path):
    for name in ("project", "work", "home"):
        (tmp_path / name).mkdir()
    task = "printf 1 > {P}/model.pt; rmdir $PWD"

    done = run(
        tmp_path / "work",
        *(f"--data=P={tmp_path}/project", "sh", "-c", task),
        socket=node.socket,
        HOME=str(tmp_path / "home"),
    )

    assert (done.returncode, saved_below(tmp_path / "home")) == (0, {"P/model.pt": "1"})
    assert f"({tmp_path}/work: No such file or directory)" in done.stderr


def test_the_daemon_of_the_node_protects_the_copies_while_the_job_runs(node, tmp_path):
    pack(tmp_path)
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", tmp_path / "venv"], check=True)
    options = ["--data=F=image", "--extract=A=images.tar", "--env=venv"]

    done = run(tmp_path, *options, "swarmcache", "ls", "-d", "--json", socket=node.socket)

    def in_use(listed):
        return {os.path.basename(each["path"]) for each in listed if each["in_use"]}

    assert in_use(json.loads(done.stdout)) >= {"image", "images.tar", "venv"}, done.stdout
    wait_until(lambda: not in_use(node.listed("-d")), 30, "the end of the job's use")


def test_missing_prefetch_paths_are_warnings(node, tmp_path):
    options = ["--prefetch=last.ckpt", "--prefetch=hf://org/absent"]

    done = run(tmp_path, *options, "echo", "started", socket=node.socket)

    assert (done.returncode, done.stdout) == (0, "started\n")
    assert "last.ckpt" in done.stderr and "org/absent" in done.stderr


@pytest.mark.smoke
def test_results_beside_and_above_inputs_are_saved(socket, tmp_path):
    write(tmp_path, {"p/raw/a": "a", "p/old/b": "b", "q/reads.fq": "r", "q/other": "o"})
    task = """set -e; swarmcache get --strict p/old/b q/other; rm q/other; mkdir {D}/../results
        printf 1 | tee {F}.html {D}.tar {D}/../results/n {D}/../old/n {D}/../../top
        printf 2 > $(dirname $(dirname {F}))/summary"""

    done = run(tmp_path, "--data=D=p/raw", "--data=F=q/reads.fq", "sh", "-c", task, socket=socket)

    assert done.returncode == 0, done.stderr
    names = ["q/reads.fq.html", "p/raw.tar", "p/results/n", "p/old/n", "top"]
    expected = {f"by-path{tmp_path}/{name}": "1" for name in names}
    assert saved_below(tmp_path) == expected | {"by-path/summary": "2"}
    assert "--data F: the job wrote 'reads.fq.html'" in done.stderr


def test_changed_copies_are_saved_but_not_for_a_new_mode(socket, tmp_path):
    write(tmp_path, {"d/same": "s", "d/sub/edited": "e", "d/large": LARGE, "f/one": "1"})
    subprocess.run(["tar", "cf", "d.tar", "-C", "d", "."], cwd=tmp_path, check=True)
    task = "set -e; chmod -R u+wx {D} {F} {A}; printf + | tee -a {D}/sub/edited {A}sub/edited {F}"
    options = ["--data=D=d", "--data=F=f/one", "--extract=A=d.tar"]

    done = run(tmp_path, *options, "sh", "-c", task, socket=socket)

    assert done.returncode == 0, done.stderr
    assert saved_below(tmp_path) == {"D/sub/edited": "e+", "A/sub/edited": "e+", "F/one": "1+"}
    assert "'one' into the copy, not the original: rebuild any index" in done.stderr


def test_changes_survive_later_requests_and_do_not_reach_the_next_job(tmp_path):
    write(tmp_path, {"d/small": "s", "d/large": LARGE, "x/y/got": "g", "x/y/asked": "a"})
    task = """set -e; swarmcache get --strict d/small
        printf + | tee {D}/small {D}/large {D}/index $(swarmcache get x/y/got x/y/asked)
        sleep .1; swarmcache verify || true; test $(cat {D}/large) = +; swarmcache get --strict d"""

    first = run(tmp_path, "--keep-cache", "--data=D=d", "sh", "-c", task)
    task = "set -e; paths=$(swarmcache get --strict x/y/*); cat {D}/* $paths"
    second = run(tmp_path, "--keep-cache", "--data=D=d", "sh", "-c", task)

    assert (first.returncode, second.returncode) == (0, 0), first.stderr + second.stderr
    saved = {os.path.basename(name): text for name, text in saved_below(tmp_path).items()}
    assert saved == dict.fromkeys(["small", "large", "index", "got", "asked"], "+")
    assert second.stdout.replace(LARGE, "L") == "Lsag" and "saved" not in second.stderr


def test_copies_of_the_inputs_can_be_edited_and_a_kept_cache_is_not_read_again(tmp_path):
    write(tmp_path, {"d/small": "s", "d/large": LARGE, "f/one": "1"})
    pack(tmp_path)
    options = ["--keep-cache", "--data=D=d", "--data=F=f/one", "--extract=A=images.tar"]

    for _ in range(2):
        done = run(tmp_path, *options, "sh", "-c", "stat -c %a {D}/* {F} {A}*")
        assert done.stdout.split() == ["644"] * 4, done.stderr

    assert "got 0 B from the file server" in done.stderr and saved_below(tmp_path) == {}


def test_a_file_finds_the_current_state_of_its_neighbours(node, tmp_path):
    names = ["s.bam", "s.bam.bai", "lib/a", "lib/b", "gone", "doc/c"]
    write(tmp_path / "d", dict.fromkeys(names, "old "))
    earlier = "swarmcache get --strict d/s.bam.bai d/lib/a && echo mine > {F}.csi"
    assert not run(tmp_path, "--data=F=d/s.bam", "sh", "-c", earlier, socket=node.socket).returncode
    write(tmp_path / "d", dict.fromkeys(["s.bam.bai", "s.bam.csi", "lib/a"], "newer "))
    (tmp_path / "d/gone").unlink()
    task = "cd $(dirname {F}); test ! -L s.bam && echo * && cat s.bam.* lib/* doc/c"

    done = run(tmp_path, "--data=F=d/s.bam", "sh", "-c", task, socket=node.socket)

    assert done.stdout == "doc lib s.bam s.bam.bai s.bam.csi\nnewer newer newer old old "
    task = "find $(swarmcache get --strict d) -type l"
    assert run(tmp_path, "sh", "-c", task, socket=node.socket).stdout == ""


@pytest.mark.usefixtures("user_namespaces")
@pytest.mark.parametrize("pending", [False, True])
def test_a_database_with_a_write_ahead_log_gives_all_its_rows(pending, tmp_path):
    query = """import os, sqlite3, sys
print(sqlite3.connect(sys.argv[1]).execute("select * from t").fetchall())
print(os.path.samefile(sys.argv[1], "a.db"))"""
    with closing(sqlite3.connect(tmp_path / "a.db")) as database:
        database.executescript("pragma journal_mode=wal; create table t(x); insert into t select 7")
        if not pending:
            database.execute("pragma wal_checkpoint(truncate)")

        done = run(tmp_path, "--data=F=a.db", sys.executable, "-c", query, "{F}")

    assert done.returncode == 0, done.stderr
    rows, is_original = done.stdout.splitlines()
    assert rows == "[(7,)]"
    assert (is_original, "a.db-wal" in done.stderr) == (str(pending), pending)


def test_a_result_is_reported_with_the_input_whose_name_it_shares(tmp_path):
    write(tmp_path, {"d/first": "1", "d/second": "2"})
    options = ["--data=A=d/first", "--data=B=d/second"]

    done = run(tmp_path, *options, "sh", "-c", "echo | tee {A}.out {B}.out")

    assert "--data A: the job wrote 'first.out' beside" in done.stderr
    assert "--data B: the job wrote 'second.out' beside" in done.stderr


def test_the_files_of_a_prefix_are_cached(socket, tmp_path):
    write(tmp_path / "d", {"nt.00.nsq": "1", "nt_a3m.ffdata": "2", "ntx": "3", "store/blob": "4"})
    (tmp_path / "d/nt.0").symlink_to("store/blob")
    task = "realpath {P}.00.nsq {P}_a3m.ffdata {P}.0 {P}x; test ! -e {P}"

    done = run(tmp_path, "--data=P=d/nt", "sh", "-c", task, socket=socket)

    assert (done.returncode, saved_below(tmp_path)) == (0, {}), done.stderr
    originals = [path.startswith(f"{tmp_path}/d/") for path in done.stdout.split()]
    assert originals == [False, False, False, True]


def test_run_takes_the_options_of_get(node, tmp_path):
    write(tmp_path, {"d/x.db": "1", "d/y": "2"})
    pack(tmp_path)
    options = ["--data=D=d", "--writable=*.db", "--writable=image", "--extract=A=images.tar"]

    limited = run(tmp_path, *options, "--extract-limit=1B", "true", socket=node.socket)
    first = run(tmp_path, *options, "sh", "-c", "stat -c %a {D}/* {A}*", socket=node.socket)
    write(tmp_path, {"d/z": "3"})
    stale = run(tmp_path, *options, "--max-stale=1h", "ls", "{D}", socket=node.socket)

    assert (first.stdout.split(), stale.stdout.split()) == (["644", "444", "644"], ["x.db", "y"])
    assert limited.returncode == 1 and "--extract-limit" in limited.stderr


@pytest.mark.parametrize(("word", "by_name"), [("{M}", False), ("org/model", True)])
def test_a_job_goes_offline_only_to_load_by_name_and_is_told(word, by_name, node, tmp_path):
    words = ["--data=M=hf://org/model", "sh", "-c", "echo $HF_HUB_OFFLINE $HF_HUB_CACHE", word]
    with MockHub() as hub:
        hub.push({"weights": b"floats"})
        done = run(tmp_path, *words, socket=node.socket, HF_HUB_OFFLINE="", HF_ENDPOINT=hub.url)

    assert done.stdout.split()[0] == ("1" if by_name else f"{tmp_path}/hub"), done.stderr
    assert done.stderr.count("HF_HUB_OFFLINE=1") == by_name


def test_a_later_request_writes_nothing_through_the_link_to_a_neighbour(node, tmp_path):
    write(tmp_path, {"d/file": "1", "blob": "2", "all.bundle": f"{tmp_path}/d\n"})
    (tmp_path / "d/links").mkdir()
    (tmp_path / "d/links/blob").symlink_to(tmp_path / "blob")
    get = ["swarmcache", "get", "--strict", "--all-or-nothing", "all.bundle"]

    done = run(tmp_path, "--data=F=d/file", *get, socket=node.socket)

    assert done.returncode == 0, done.stderr
    assert (tmp_path / "d/links/blob").readlink() == tmp_path / "blob"


def test_older_directories_that_are_moved_into_the_cache_are_saved(socket, tmp_path):
    write(tmp_path, {"d/a": "a", "one/deep/result": "1", "two/result": "2"})
    for each in tmp_path.rglob("result"):
        each.chmod(0o444)

    done = run(tmp_path, "--data=D=d", "sh", "-c", "mv one {D}; mv two {D}.out", socket=socket)

    expected = {"D/one/deep/result": "1", f"by-path{tmp_path}/d.out/result": "2"}
    assert saved_below(tmp_path) == expected, done.stderr


def test_hard_links_and_results_in_a_prefetched_neighbour_are_saved(socket, tmp_path):
    write(tmp_path, {"d/a": "a", "d/ckpt/old": "o"})
    task = "printf 1 | tee {F}.last $(dirname {F})/ckpt/new; sleep .05; ln {F}.last {F}.best"

    done = run(tmp_path, "--data=F=d/a", "--prefetch=d/ckpt", "sh", "-c", task, socket=socket)

    expected = {f"by-path{tmp_path}/d/{name}": "1" for name in ("a.last", "a.best", "ckpt/new")}
    assert saved_below(tmp_path) == expected, done.stderr


def test_a_job_does_not_find_the_index_that_another_made_of_an_older_version(tmp_path, node):
    (tmp_path / "d").mkdir()
    script = "[ -e {F}.fai ] || cat {F} >{F}.fai; cat {F}.fai"
    for content in ("first", "second"):
        (tmp_path / "d/ref.fa").write_text(content)

        done = run(tmp_path, "--data=F=d/ref.fa", "sh", "-c", script, socket=node.socket)

        assert done.stdout == content, done.stderr


@pytest.mark.parametrize("is_input", [True, False])
def test_get_of_an_edited_copy_keeps_the_edits(tmp_path, is_input):
    """``verify`` takes the edit for damage, so the copy counts as unfinished."""
    (tmp_path / "set").mkdir()
    (tmp_path / "set/labels").write_text("original")
    job = f"echo edited >$D/labels; {SWARMCACHE} verify >&2; cat $({SWARMCACHE} get $D)/labels"

    if is_input:
        done = run(tmp_path, "--data=D=set", "sh", "-c", job)
    else:
        (tmp_path / "other").mkdir()  # any input makes the copies of a job's cache editable
        done = run(tmp_path, "--data=O=other", "sh", "-c", f"D=$({SWARMCACHE} get set); {job}")

    assert done.stdout == "edited\n"
