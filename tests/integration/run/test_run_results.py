"""What a job has written survives later requests, an upgrade and a failure to save it."""

import os
import subprocess

import pytest

from testbed.installation import install
from tests.support.run.jobs import LARGE, node, run, saved_below
from tests.support.trees import write

__all__ = ["node"]  # fixture

pytestmark = pytest.mark.slow


def run_in_copy_of_get(directory, task, *arguments):
    """Run a task whose `{D}` is the shared copy of `d`, which a later request resets."""
    script = "D=$(swarmcache get --strict d); " + task.replace("{D}", "$D")
    return run(directory, "--keep-cache", "sh", "-c", script, *arguments)


def test_edits_that_a_get_resets_are_saved_however_they_were_made(tmp_path):
    names = ["renamed", "old", "frozen", "twice", "lost/file", "now_a_file/file", "linked"]
    write(tmp_path / "d", dict.fromkeys(names, "original") | {"large": LARGE})
    (tmp_path / "d/link").symlink_to("old")
    task = """set -e; cd {D}
        for name in renamed old frozen large link; do printf $name > $name.new; done
        touch -d '1 year ago' old.new; chmod 444 frozen.new; sleep 0.05
        for name in *.new; do mv -f $name ${name%.new}; done
        ln -sf elsewhere linked; printf 1 | tee twice lost/result now_a_file/result
        cd $0; rm -r d/lost d/now_a_file; touch d/now_a_file; swarmcache get --strict d
        printf 2 > {D}/twice; swarmcache get --strict d"""

    done = run_in_copy_of_get(tmp_path, task, tmp_path)

    assert done.returncode == 0, done.stderr
    expected = {name: name for name in ("renamed", "old", "frozen", "large", "link")}
    expected |= {"linked": "elsewhere", "twice": "1", "twice.~1~": "2"}
    expected |= {"lost/result": "1", "now_a_file/result": "1"}
    top = f"replaced-copies{tmp_path}/d"
    assert saved_below(tmp_path) == {f"{top}/{name}": text for name, text in expected.items()}


@pytest.mark.parametrize("then", ["", "; swarmcache get --strict d"])
def test_an_edit_that_keeps_size_and_mtime_is_saved(then, tmp_path):
    write(tmp_path / "d", {"small": "old", "large": LARGE, "untouched": "old"})
    task = """set -e; for file in {D}/small {D}/large; do
            tr ox OX < $file > new; touch -r $file new; mv new $file; done
        chmod 600 {D}/untouched"""

    done = run(tmp_path, "--data=D=d", "sh", "-c", task + then)

    assert saved_below(tmp_path) == {"D/small": "Old", "D/large": LARGE.upper()}, done


@pytest.mark.parametrize("content", ["x" * (1 << 20), LARGE], ids=["small", "large"])
@pytest.mark.parametrize("given", ["d", "d/file"])
@pytest.mark.parametrize("is_edited", [True, False])
def test_get_of_a_touched_file_saves_it_only_if_its_content_differs(
    tmp_path, content, given, is_edited
):
    write(tmp_path / "d", {"file": content})
    first = "N" if is_edited else content[0]
    task = f"""file={{D}}{"/file" * (given == "d")}; sleep 0.05
        printf {first} 1<>$file; touch -r d/file $file
        cmp d/file $(swarmcache get --strict d/file)"""

    done = run(tmp_path, f"--data=D={given}", "sh", "-ec", task)

    assert done.returncode == 0, done.stderr
    assert list(saved_below(tmp_path).values()) == [first + content[1:]] * is_edited


def test_get_does_not_save_a_copy_whose_original_has_other_content_but_the_same_mtime(tmp_path):
    write(tmp_path / "d", {"file": "old"})
    task = """sleep 0.05; chmod 600 {D}/file; printf new >new; touch -r d/file new; mv new d/file
        cmp d/file $(swarmcache get --strict d/file)"""

    done = run(tmp_path, "--data=D=d", "sh", "-ec", task)

    assert (done.returncode, saved_below(tmp_path)) == (0, {}), done.stderr


@pytest.mark.parametrize(
    ("files", "uncompared"),
    [
        (dict.fromkeys(map(str, range(100)), "old"), None),
        (dict.fromkeys(map(str, range(101)), "old"), "101 touched files were"),
        ({"large": LARGE}, "1 touched file was"),
    ],
)
def test_touched_files_are_compared_or_else_reported(tmp_path, files, uncompared):
    write(tmp_path / "d", files)
    task = "for file in {D}/*; do printf N 1<>$file; touch -r d/${file##*/} $file; done"

    done = run(tmp_path, "--data=D=d", "sh", "-ec", task)

    assert done.returncode == 0, done.stderr
    if uncompared:
        assert f"--data D: {uncompared} not compared" in done.stderr
    else:
        assert "not compared" not in done.stderr
        assert saved_below(tmp_path) == {f"D/{name}": "Nld" for name in files}


@pytest.mark.parametrize("task", ["cat {D}/large {F}", "swarmcache get d/large d"])
def test_the_links_that_requests_make_do_not_count_as_touches(tmp_path, task):
    write(tmp_path / "d", {"large": LARGE})

    done = run(tmp_path, "--data=D=d", "--data=F=d/large", "sh", "-ec", task)

    assert done.returncode == 0, done.stderr
    assert "not compared" not in done.stderr


def test_get_of_a_file_resets_an_edit_only_if_the_source_was_written_later(tmp_path):
    write(tmp_path / "d", {"earlier": "old", "later": "old"})
    task = """printf source > d/earlier; sleep 0.05; printf mine | tee {D}/earlier {D}/later >&2
        sleep 0.05; printf source > d/later; swarmcache get d/earlier d/later >&2; cat {D}/*"""

    done = run_in_copy_of_get(tmp_path, task)

    assert done.stdout == "minesource"
    names = [f"by-path{tmp_path}/d/earlier", f"replaced-copies{tmp_path}/d/later"]
    assert saved_below(tmp_path) == dict.fromkeys(names, "mine")


def test_an_update_of_unchanged_copies_saves_nothing(tmp_path):
    write(tmp_path / "d", {"small": "1", "large": LARGE, "gone/a": "1", "other/a": "1"})
    os.link(tmp_path / "d/large", tmp_path / "d/twin")
    (tmp_path / "d/link").symlink_to("small")
    task = """set -e; echo 2 | tee -a d/small d/large d/other/a; rm -r d/gone d/twin
        ln -sf large d/link; swarmcache get --strict d/other d; echo 3 >> d/small"""

    done = run(tmp_path, "--data=D=d", "sh", "-c", task)

    assert (done.returncode, saved_below(tmp_path)) == (0, {}), done.stderr


def test_results_in_the_copies_of_get_are_saved(tmp_path):
    write(tmp_path, {"d/a": "a", "d/b": "b", "e/file": "f"})
    task = """set -e; d=$(swarmcache get --strict d); file=$(swarmcache get --strict e/file)
        printf 1 | tee $d/new $d/edit $file.index
        touch -d '1 year ago' $d/edit; mv -f $d/edit $d/a"""

    done = run(tmp_path, "sh", "-c", task)

    names = [f"by-path{tmp_path}/{name}" for name in ("d/new", "d/a", "e/file.index")]
    assert saved_below(tmp_path) == dict.fromkeys(names, "1"), done.stderr


def test_a_result_in_an_input_whose_copy_is_not_yet_complete_is_saved(tmp_path):
    write(tmp_path, {"d/early": "e"} | {f"d/many/{number}": "x" for number in range(3000)})
    task = """set -e; early=$(swarmcache get --strict d/early); printf 1 > $early.index
        swarmcache get --strict d; sleep 1"""

    done = run(tmp_path, "--no-wait", "--keep-cache", "--prefetch=d", "sh", "-c", task)

    assert list(saved_below(tmp_path).values()) == ["1"], done.stderr


def test_an_index_beside_a_copy_of_get_stays_in_a_kept_cache(tmp_path):
    write(tmp_path, {"d/ref": "r"})
    task = "ref=$(swarmcache get --strict d/ref); cat $ref.index || printf built > $ref.index"

    outputs = [run(tmp_path, "--keep-cache", "sh", "-c", task).stdout for _ in range(2)]

    assert outputs == ["", "built"] and len(list(tmp_path.glob("swarmcache-saved-*"))) == 1


def test_rm_of_a_finished_copy_keeps_the_results_in_it(tmp_path):
    write(tmp_path, {"d/a": "a", "d/sub/b": "b", "large": LARGE})
    task = "printf 1 | tee {D}/a {D}/sub/result $(swarmcache get large); swarmcache rm d large"

    done = run_in_copy_of_get(tmp_path, task)

    names = [f"replaced-copies{tmp_path}/{name}" for name in ("d/a", "d/sub/result", "large")]
    assert saved_below(tmp_path) == dict.fromkeys(names, "1"), done.stderr


def test_a_kept_cache_keeps_no_directory_that_a_job_has_made_or_renamed(tmp_path):
    write(tmp_path, {"d/images/deep/a": "a"})
    (tmp_path / "d/empty").mkdir()
    task = """set -e; cd {D}; echo *; mv images train; mkdir out out/logs ../results
        touch out/model empty/file"""

    for _ in range(2):
        done = run(tmp_path, "--keep-cache", "--data=D=d", "sh", "-c", task)

        assert (done.returncode, done.stdout) == (0, "empty images\n"), done.stderr


def test_results_around_the_members_of_a_bundle_are_saved(node, tmp_path):
    write(tmp_path, {"d/ref": "r", "e/sub/a": "a", "all.bundle": "d/ref\ne\n"})
    task = "set -- $(cat {L}); printf 1 | tee $1.index $2/sub/result"

    done = run(tmp_path, "--data=L=all.bundle", "sh", "-c", task, socket=node.socket)

    names = [f"by-path{tmp_path}/{name}" for name in ("d/ref.index", "e/sub/result")]
    assert saved_below(tmp_path) == dict.fromkeys(names, "1"), done.stderr


def test_a_permanent_daemon_keeps_a_replaced_result_only_while_a_job_may_save_it(node, tmp_path):
    write(tmp_path, {"d/a": "a", "e/a": "a"})
    task = "printf mine > {E}/../d/out; printf theirs > d/out; swarmcache get d <{E}/../d/a"

    done = run(tmp_path, "--data=E=e", "--prefetch=d", "--", "sh", "-c", task, socket=node.socket)

    assert saved_below(tmp_path) == {f"replaced-copies{tmp_path}/d/out": "mine"}, done.stderr
    write(tmp_path, {"d/a": "newer"})
    node.get(tmp_path / "d")
    assert not list(node.cache_dir.glob("*/.swarmcache-replaced"))


def test_results_are_saved_although_swarmcache_was_removed_during_the_job(tmp_path):
    install(tmp_path / "venv")
    (package,) = tmp_path.glob("venv/lib/*/site-packages/swarmcache")
    write(tmp_path, {"d/a": "a", "settings.toml": "[daemon]\nsocket = '~/$USER/no-daemon'"})
    task = f"printf 1 | tee $D/a $D/result; mv {package.parent} former"
    command = [tmp_path / "venv/bin/swarmcache", "run", "--cache-dir=cache", "--data=D=d"]
    environ = {"PATH": os.defpath, "USER": "u", "SWARMCACHE_CONFIG": f"{tmp_path}/settings.toml"}

    done = subprocess.run(
        [*command, "sh", "-c", task], env=environ, cwd=tmp_path, capture_output=True, check=False
    )

    assert done.returncode == 0, done.stderr
    assert saved_below(tmp_path) == {"D/a": "1", "D/result": "1"}
    assert not list(tmp_path.glob("cache/*"))
