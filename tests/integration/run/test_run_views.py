"""What a job gets for itself in a cache that others use: neighbour links and private copies."""

import os

import pytest

from swarmcache.core.run.private_copies import PRIVATE_COPY_MAX_BYTES
from tests.integration.run.test_run_inputs import node, pack, run, saved_below, write  # noqa: F401
from tests.integration.run.test_run_node_cache import NOTICE, make_large, start  # noqa: F401

# ruff: noqa: F811 (the fixtures are imported)
pytestmark = pytest.mark.slow


def test_only_the_job_sees_its_neighbour_links_and_only_while_it_runs(node, tmp_path):
    write(tmp_path / "d", {"a": "a", "b": "b", "index": "i"})
    task = """set -e; real=$(realpath {A}); dirname $real; ls $(dirname $real) | xargs
        set -- $(swarmcache get --strict d/a {A}); ls $(dirname $1) | xargs; test $2 = $real
        swarmcache pin {A}; printf built > {A}.fai"""
    options = ["--data=A=d/a", "--data=B=d/b"]

    first = run(tmp_path, *options, "sh", "-c", task, socket=node.socket)

    assert (first.returncode, first.stderr.count(NOTICE)) == (0, 1), first.stderr
    directory, seen_by_job, seen_by_get = first.stdout.splitlines()
    assert (seen_by_job, seen_by_get) == ("a b index", "a b")
    assert not os.path.lexists(f"{directory}/index")

    second = run(tmp_path, *options, "sh", "-c", "realpath {A}; cat {A}.fai", socket=node.socket)

    assert second.stdout == f"{directory}/a\nbuilt" and "saved" not in second.stderr
    assert "quarantined" not in node.said()


def test_a_setting_turns_the_neighbour_links_off(node, tmp_path):
    write(tmp_path / "d", {"labels.gz": "packed", "labels": "corrected"})
    words = ["--data=F=d/labels.gz", "sh", "-c", "cd $(dirname {F}); ls; cat {F} > labels"]

    done = run(tmp_path, *words, socket=node.socket, SWARMCACHE_RUN__NEIGHBOUR_LINKS="false")

    assert done.stdout == "labels.gz\n" and NOTICE not in done.stderr
    assert (tmp_path / "d/labels").read_text() == "corrected"


def test_each_task_edits_its_own_copy_of_a_small_input(start, tmp_path):
    pack(tmp_path)
    options = ["--data=S=set", "--data=A=set/a", "--data=M=model", "--extract=I=images.tar"]
    jobs = {}
    for seed in "12":
        jobs[seed] = start(*options)
        jobs[seed].ask(f"sed -i 's/.*/{seed}/' $A $M $I/image; printf {seed} | tee $S/new $S.log")

    for seed, job in jobs.items():
        assert job.ask("cat $S/a $M $I/image $S/new $S.log") == seed * 5

    assert "each other's" not in jobs["1"].end()
    names = ["A/a", "S/new", "M/model", "I/image", f"by-path{tmp_path}/set.log"]
    assert saved_below(tmp_path) == dict.fromkeys(names, "1")


def test_tasks_share_a_large_input_and_are_told_if_it_changes(start, tmp_path):
    write(tmp_path, {"edited/a": "a", "pruned/a": "a"})
    for name in ("set", "edited", "pruned"):
        make_large(tmp_path / name)
    os.truncate(tmp_path / "model", PRIVATE_COPY_MAX_BYTES + 1)
    options = ["--data=S=set", "--data=M=model", "--data=E=edited", "--data=P=pruned"]
    reader = start(*options)
    writer = start(*options)
    assert reader.ask("stat -c %i $S/a $M | xargs") == writer.ask("stat -c %i $S/a $M | xargs")

    writer.ask("sed -i s/a/b/ $E/a; rm -f $P/a; mkdir $S/__pycache__")

    said = reader.end()
    assert "--data E: 'a' changed" in said and "--data P: 'pruned' changed" in said
    assert said.count("each other's changes") == 2


def test_an_input_that_is_a_link_has_the_neighbours_of_both_names(node, tmp_path):
    write(tmp_path, {"store/blob": "b", "store/blob.idx": "1", "d/a.bam.bai": "2"})
    (tmp_path / "d/a.bam").symlink_to("../store/blob")
    task = "cat $(realpath {F}).idx $(swarmcache get --strict {F}).bai; echo > {F}.new"

    done = run(tmp_path, "--data=F=d/a.bam", "sh", "-c", task, socket=node.socket)

    assert done.stdout == "12" and "the job wrote 'a.bam.new' beside" in done.stderr


def test_a_copy_of_the_directory_of_a_private_file_has_the_mode_of_the_original(start, tmp_path):
    (tmp_path / "set").chmod(0o750)
    job = start("--data=A=set/a")

    assert job.ask("umask 0; swarmcache cp -r $(dirname $A)/. result; echo $?") == "0"

    job.end()
    assert (tmp_path / "result").stat().st_mode & 0o777 == 0o750
