"""What a job gets for itself in a cache that others use: trees, neighbour links and real copies."""

import os

import pytest

from swarmcache.run.logic.private_copies import PRIVATE_COPY_MAX_BYTES
from tests.support.run.jobs import node, pack, run, saved_below
from tests.support.run.overlapping_jobs import NOTICE, make_large, start
from tests.support.trees import write

__all__ = ["node", "start"]  # fixtures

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

    second = run(tmp_path, *options, "sh", "-c", "realpath {A} {A}.*", socket=node.socket)

    assert second.stdout == f"{directory}/a\n{directory}/a.*\n" and "saved" not in second.stderr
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


def test_tasks_share_the_files_of_a_large_input_but_not_its_directories(start, tmp_path):
    write(tmp_path, {"set/removed": "r", "set/replaced": "old"})
    make_large(tmp_path / "set")
    os.truncate(tmp_path / "model", PRIVATE_COPY_MAX_BYTES + 1)
    reader, writer = (start("--data=S=set", "--data=M=model") for _ in range(2))
    assert reader.ask("stat -c %i $S/a $M | xargs") == writer.ask("stat -c %i $S/a $M | xargs")

    writer.ask("sed -i s/old/new/ $S/replaced; rm -f $S/removed $M; echo > $S/added")

    assert reader.ask("ls $S | xargs") == "a removed replaced"
    assert reader.ask("cat $S/replaced; head -c5 $M") == "oldmodel"
    assert "wrote" not in reader.end() and "each other's" not in writer.end()
    assert saved_below(tmp_path) == {"S/replaced": "new", "S/added": "\n"}


def test_tasks_are_told_if_one_edits_a_shared_file_in_place(start, tmp_path):
    make_large(tmp_path / "set")
    reader, writer = (start("--data=S=set") for _ in range(2))

    writer.ask("chmod u+w $S/a; echo more >> $S/a")

    assert "--data S: 'a' was edited in place" in reader.end()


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
