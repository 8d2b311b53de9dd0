"""`run`, `start` and `stop` as an ordinary user without settings, on four nodes of a real Slurm."""

import os
import random
import re
import signal
import socket
import struct
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from testbed.box import SFTP_PORT, wait_until
from testbed.slurm import SYSTEM_PATH, UID, USER
from tests.support.patient_command import PATIENT
from tests.support.run.closing_report import without_report
from tests.support.run.run_site import SCRATCH, SCRATCH_MIB, copies_in, site_with, wait_for_text

pytestmark = [pytest.mark.box, pytest.mark.slow]

MIB = 1 << 20
SWARMCACHE = Path(sys.executable).with_name("swarmcache")


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with site_with(4, tmp_path_factory.mktemp("run")) as site:
        yield site


def assert_shared(site, file, text, nodes):
    """The file left the file server once, and the summary in the job's output agrees.

    A node that gets no CPU for two seconds is reported as unreachable, and its chunks are read
    again. A slow peer's last chunks are requested from another too, and may arrive twice.
    """
    size_mib, read_mib = file.stat().st_size / MIB, site.box.file_server.bytes_read(file) / MIB
    assert size_mib <= read_mib <= size_mib * (2 if "is unreachable" in text else 1), text
    summary = f"{nodes} nodes got {read_mib:.1f} MiB from the file server, (.*) MiB from peers"
    assert (found := re.search(summary, text)), text
    assert nodes - 0.1 < (read_mib + float(found[1])) / size_mib < 2 * nodes, text  # it is rounded


def test_all_tasks_get_a_copy_that_left_the_file_server_once(site):
    file = site.box.put("model", os.urandom(4 * MIB))
    task = f"srun sh -c 'swarmcache get {file}; exit 7'"
    _, output = site.submit(f"{PATIENT} run --prefetch {file} -- {task}; echo exit $?")

    text = wait_for_text(output, "\nexit ")

    assert len(copies_in(text, file)) == 4, text
    assert f"{file}: no cached file was seen to be opened\n" in text
    assert without_report(text).endswith(" from peers and 16.0 MiB from the cache\nexit 7\n"), text
    assert_shared(site, file, text, nodes=4)
    assert site.leftovers() == []


@pytest.mark.parametrize("number", [int(signal.SIGUSR1), signal.SIGRTMIN + 1])
def test_the_swarm_survives_a_warning_signal_and_ends_with_scancel(site, number):
    file = site.box.put(f"checkpoint-{number}", b"weights")
    task = f'trap "swarmcache get {file}; echo saved" {number}; echo ready'
    task += "; while :; do sleep .1; done"
    job, output = site.submit(f"swarmcache run -- srun -N1 -n1 sh -c '{task}'")
    wait_for_text(output, "ready")

    site.slurm.call("scancel", f"--signal={number}", job)
    assert copies_in(wait_for_text(output, "saved"), file)
    assert site.leftovers()
    site.slurm.call("scancel", job)

    site.wait_until_clean()


def test_a_swarm_that_is_killed_just_before_the_command_ends_is_reported(site):
    kill = "scancel --signal=KILL $SLURM_JOB_ID.0"
    _, output = site.submit(f"swarmcache run -- {kill}; echo exit $?")

    text = wait_for_text(output, "\nexit ")

    assert "the daemon was killed" in text or "no daemon, so jobs there" in text, text
    wait_for_text(site.submit("swarmcache run -- true; echo exit $?")[1], "\nexit ")
    assert site.leftovers() == []


def test_ssh_with_an_unknown_host_and_kill_9(site):
    file = site.box.put("over_ssh", os.urandom(MIB))
    task = f"swarmcache get {file}; ssh node2 'swarmcache get {file}'; echo done; exec sleep 1000"
    command = ["swarmcache", "run", "--hosts=node1,node2,nowhere", "sh", "-c", task]
    run = site.first.start(command, env=site.env, uid=UID)
    assert len(copies_in(wait_for_text(run.stdout_file, "done"), file)) == 2, run.stderr
    choice, problem = sorted(run.stderr.splitlines(keepends=True))
    assert re.fullmatch(rf"swarmcache: cache in {SCRATCH} \(.* MiB free\), network eth0\n", choice)
    assert problem == (
        "swarmcache: nowhere: no daemon, so jobs there get the original paths:"
        " ssh: Could not resolve hostname nowhere\n"
    )
    assert site.box.file_server.bytes_read(file) == MIB
    assert site.leftovers()

    os.kill(run.pid, signal.SIGKILL)

    site.wait_until_clean()


def test_start_serves_later_commands_and_can_keep_its_cache(site):
    file = site.box.put("kept", os.urandom(MIB))
    done = site.shell(
        f"swarmcache start --keep-cache && swarmcache run swarmcache get {file}; swarmcache stop;"
        f"swarmcache run --keep-cache --prefetch {file} true; rm -r $TMPDIR/swarmcache-1-kept"
    )

    assert copies_in(done.stdout, file), done.stderr
    lines = without_report(done.stderr).splitlines()
    assert [line.partition(" (")[0] for line in lines[::2]] == [
        f"swarmcache: cache in {SCRATCH}"
    ] * 2
    assert lines[1::2] == [
        "swarmcache: 1 node got 1.0 MiB from the file server, 0 B from peers"
        " and 0 B from the cache",
        "swarmcache: 1 node got 0 B from the file server, 0 B from peers"
        " and 1.0 MiB from the cache",
    ]
    assert site.leftovers() == []


def test_the_command_runs_despite_bad_input_and_gets_stdin_and_signals(site):
    export = site.box.export
    task = "/bin/cat; kill -TERM $PPID; exec /bin/sleep 1000"
    done = site.shell(
        f"echo input | PATH=/nowhere $(which swarmcache) run --cache-dir {export}/cache"
        f" -- /bin/sh -c '{task}'; echo $?",
        SLURM_JOB_ID="99",
        SLURM_JOB_NUM_NODES="4",
    )

    assert done.stdout == f"input\n{128 + signal.SIGTERM}\n", done.stderr
    assert "srun is not in PATH, so only this node gets a daemon" in done.stderr
    assert f"ignoring --cache-dir {export}/cache: it is on a network file system" in done.stderr
    assert not (export / "cache").exists()
    assert site.leftovers() == []


def test_each_component_of_a_heterogeneous_job_has_daemons(site):
    file = site.box.put("heterogeneous", os.urandom(MIB))
    get = f"swarmcache get {file}"
    script = f"swarmcache start; srun --het-group=0,1 {get}; srun --het-group=1 {get}"
    _, output = site.submit(f"{script}; swarmcache stop; echo over", "-N1", ":", "-N2")

    text = wait_for_text(output, "over")

    assert len(copies_in(text, file)) == 5, text
    assert_shared(site, file, text, nodes=3)
    site.wait_until_clean()


def test_tasks_that_each_call_run_are_told_once_and_divide_the_memory(site):
    file = site.box.put("per_task", b"weights")
    task = f"env SLURM_MEM_PER_NODE=100 swarmcache run --cache-dir /var/tmp swarmcache get {file}"
    _, output = site.submit(f"srun -O -n2 {task}; echo over", "-N1")

    text = wait_for_text(output, "over")

    assert text.count(f".cache/files/{USER}{file}\n") == 2, text
    assert text.count("each task starts a swarm of its own") == 1
    assert text.count("takes up to 25.0 MiB of the job's memory") == 2
    site.wait_until_clean()


def test_a_kept_cache_avoids_a_directory_of_the_job_or_says_that_it_cannot(site):
    own = f"{SCRATCH}/pbs.47.server"
    run = f"mkdir {own}; swarmcache run --keep-cache"

    lasting = site.shell(f"{run} true; rmdir {own} && rm -r $TMPDIR/*-kept", SLURM_TMPDIR=own)
    named = site.shell(f"{run} --cache-dir {own} true; rm -r {own}", PBS_JOBID="47.server")

    assert lasting.returncode == 0 and "not kept" not in lasting.stderr, lasting.stderr
    assert f"the cache is not kept if the scheduler removes {own}" in named.stderr


def test_a_job_with_one_node_gets_its_daemon_even_without_a_step(site):
    file = site.box.put("no_step", b"weights")

    done = site.shell(
        f"swarmcache run swarmcache get {file}", SLURM_JOB_ID="9999", SLURMD_NODENAME="node1"
    )

    assert copies_in(done.stdout, file), done.stderr
    assert "node1: a cancelled job may leave its cache, for lack of a step: srun:" in done.stderr
    assert "1 node got 7 B" in done.stderr
    assert site.leftovers() == []


def test_without_a_job_id_stop_spares_the_swarm_of_another_live_session(site):
    file = site.box.put("sessions", b"weights")
    script = f"swarmcache start; swarmcache get {file}; exec sleep 1000"
    other = site.first.start(["bash", "-c", script], env=site.env, uid=UID)
    (copy,) = copies_in(wait_for_text(other.stdout_file, str(file)), file)

    done = site.shell(f"swarmcache start; swarmcache stop; swarmcache stop; cat {copy}")
    assert done.stdout == "weights", done.stderr
    assert "nothing to stop" in done.stderr

    os.kill(other.pid, signal.SIGKILL)
    other.wait(10)
    assert "1 node got 7 B" in site.shell("swarmcache stop").stderr
    assert site.leftovers() == []


def test_a_node_whose_var_tmp_is_on_the_file_server_has_its_socket_elsewhere(site):
    file, node = site.box.put("shared_var_tmp", os.urandom(MIB)), site.box.nodes[1]
    shared = site.box.export / "var_tmp"
    shared.mkdir()
    shared.chmod(0o1777)
    # The checkout or the box may be in /var/tmp, and must stay visible.
    script = f"""cd /var/tmp; mount --bind {shared} /var/tmp
        for d in $(ls); do mkdir /var/tmp/$d; mount -c --rbind /proc/$$/cwd/$d /var/tmp/$d; done"""
    node.run(["sh", "-ec", script])
    try:
        task = f"swarmcache get {file}; ls {shared} | grep swarmcache-{UID}-job; true"
        _, output = site.submit(f"swarmcache run -- srun sh -c '{task}'; echo over")
        _, *paths, total, _ = without_report(wait_for_text(output, "over")).splitlines()
    finally:
        node.run(["umount", "--lazy", "/var/tmp"])

    assert len(paths) == len(copies_in("\n".join(paths), file)) == 4, paths
    assert "4 nodes got 1.0 MiB from the file server" in total
    site.wait_until_clean()


# --- the paths that a job gets --------------------------------------------------------------------


def test_a_path_is_valid_on_nodes_with_another_disk_or_no_daemon_and_without_exports(site):
    site.box.export.joinpath("corpus").mkdir()
    site.box.export.joinpath("corpus").chmod(0o777)  # so the node without a daemon must mount it
    file, venv = site.box.put("corpus/text", b"words"), site.box.export / "venv"
    subprocess.run(
        ["/usr/bin/python3", "-m", "venv", "--without-pip", "--copies", venv], check=True
    )
    (venv / "lib64").unlink()
    for node, settings in zip(site.box.nodes, ["", "", "", "not TOML"], strict=True):
        node.run(["sh", "-c", f"echo '{settings}' > /run/settings.toml"])
    site.box.nodes[1].run(["chmod", "755", SCRATCH])
    task = site.shared / "task"
    task.write_text(
        """echo "$(hostname) $(find $1 -type f -exec cat {} +) $(realpath $CORPUS)"
        python -c 'import sys; print(sys.prefix)'; swarmcache --version"""
    )
    script = f"""export SLURM_CONF={site.env["SLURM_CONF"]} PATH={SYSTEM_PATH} TMPDIR={SCRATCH}
        SWARMCACHE_CONFIG=/run/settings.toml {SWARMCACHE} run --env {venv} \
            --data CORPUS={file.parent} -- srun /bin/sh {task} {{CORPUS}}; echo exit $?"""

    try:
        text = wait_for_text(site.submit(script, "--export=NONE")[1], "exit ")
    finally:
        site.box.nodes[1].run(["chmod", "1777", SCRATCH])

    places = dict(re.findall(rf"^(node.) words (.*){file.parent}$", text, re.MULTILINE))
    assert [places.get(f"node{n}", "none")[:5] for n in (1, 2, 3, 4)] == [
        *("/run/", "/tmp/", "/run/", "/var/")
    ], text
    assert len(re.findall(r"^/var/tmp/.*/python-env-\w+/venv$", text, re.MULTILINE)) == 4, text
    assert len(re.findall(r"(?m)^swarmcache \d", text)) == 4 and text.endswith("exit 0\n"), text
    assert text.count("sort your listings") == 1, text
    assert (
        without_report(text).count("swarmcache: ") == 5 and "swarmcache: node4: no daemon" in text
    ), text
    assert site.leftovers() == []


def test_a_node_that_lacks_the_daemon_of_the_others_starts_its_own(site):
    file = site.box.put("mixed", b"weights")
    task = "sh -c 'realpath {F}; ssh node2 \"realpath {F}\"'"

    done = site.shell(
        f"swarmcache start; swarmcache run --hosts node1,node2 --data F={file} {task};"
        "swarmcache stop"
    )

    assert len(copies_in(done.stdout, file)) == 2, done.stderr
    assert site.leftovers() == []


def test_consecutive_jobs_get_the_same_paths_and_overlapping_jobs_their_own(site):
    files = [site.box.put(name, name.encode()) for name in ("outer", "inner")]
    show = "echo $F $(realpath $F) $(cat $F)"
    (site.shared / "show").write_text(f"ssh node2 \"F=$F; \"'{show}'; {show}")
    outer, inner = (f"swarmcache run --hosts node2,node3 --data F={file}" for file in files)
    # The first job has the stable name on this host, which is no node, but not on its nodes.
    elsewhere = f"swarmcache run --hosts node1 --data F={files[0]}"
    show = f"sh {site.shared}/show"

    done = site.shell(f"{outer} {show}; {outer} sh -c '{inner} {show}; {show}'")
    blocked = site.shell(f"{elsewhere} env -u SWARMCACHE_SOCKET {inner} {show}")

    first, _, overlapping, _, second, _ = (line.split() for line in done.stdout.splitlines())
    assert first == second and first[1].startswith(SCRATCH), done.stderr
    assert [first[2], overlapping[2]] == ["outer", "inner"]
    assert [line.split()[2] for line in blocked.stdout.splitlines()] == ["inner"] * 2, blocked
    assert site.leftovers() == []


def test_an_archive_that_one_host_lacks_stops_the_job(site):
    archive = site.box.export / "images.tar"
    with tarfile.open(archive, "w") as tar:
        tar.add(site.box.put("image", b"pixels"), "image")
    run = f"swarmcache run --extract IMAGES={archive} --hosts"
    task = "sh -c 'ssh node2 \"cat {IMAGES}image\"'"

    good, bad = site.shell(f"{run} node2 {task}"), site.shell(f"{run} node2,nowhere {task}")

    assert (good.returncode, good.stdout) == (0, "pixels"), good.stderr
    assert "--extract IMAGES: this host is not one of the job's nodes" in good.stderr
    assert (bad.returncode, bad.stdout) == (1, "")
    assert "nowhere: --extract IMAGES: the archive is not unpacked there" in bad.stderr
    assert site.leftovers() == []


def test_under_salloc_the_paths_that_the_login_host_resolves_are_valid_on_the_nodes(site):
    (case := site.shared / "resolved").mkdir()
    (case / "input").write_text("in\n")
    (bundle := case.with_suffix(".bundle")).write_text(f"{case}/input\n")
    for path in (case, case / "input", bundle):
        os.chown(path, UID, UID)
    script = "cd $C; srun -N1 cat input $(realpath $C)/input $(cat $B)"
    run = ["swarmcache", "run", f"--data=C={case}", f"--data=B={bundle}", "sh", "-c", script]

    done = site.first.run(["salloc", "-Q", "-w", "node2", *run], env=site.env, uid=UID, check=False)

    assert (done.returncode, done.stdout.split()) == (0, ["in"] * 3), done.stderr
    site.wait_until_clean()


def test_under_salloc_a_script_that_cleans_up_its_data_spares_the_original(site):
    (case := site.shared / "cleaned").mkdir()
    (case / "input").write_text("in\n")
    for path in (case, case / "input"):
        os.chown(path, UID, UID)
    script = "cd $C; srun sed -i s/in/out/ input; env -u PWD srun cat input; rm -f input $C/input"
    run = ["swarmcache", "run", f"--data=C={case}", "sh", "-c", script]

    done = site.first.run(["salloc", "-Q", "-w", "node2", *run], env=site.env, uid=UID, check=False)

    assert (done.stdout, (case / "input").read_text()) == ("out\n", "in\n"), done.stderr
    assert "Read-only file system" in done.stderr
    site.wait_until_clean()


def test_under_salloc_a_packed_environment_is_activated_on_a_node(site, tmp_path):
    for name in ("conda-meta", "etc/conda/activate.d", "bin"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "conda-meta/state").write_text('{"env_vars": {"SEED": "7"}}')
    (tmp_path / "etc/conda/activate.d/a.sh").write_text(
        "export ON=$(train) LONG=$(seq 2000); umask 27; ulimit -St 777; echo greeting"
    )
    (tmp_path / "bin/train").write_text("#!/bin/sh\necho $(hostname) $SEED $ON $(umask) ${#LONG}")
    (tmp_path / "bin/train").chmod(0o755)
    with tarfile.open(archive := site.box.export / "env.tar", "w") as tar:
        tar.add(tmp_path, ".")
    run = f"umask 22; salloc -Q -w node2,node3 swarmcache run --env {archive} --"

    good, bad = site.shell(f"{run} sh -c 'ulimit -t; srun train'"), site.shell(f"{run} train")

    in_script = "node2 7 0022 0"
    tasks = [f"node{number} 7 {in_script} 0027 8892" for number in (2, 3)]
    assert sorted(good.stdout.splitlines()) == ["777", *tasks], good.stderr
    assert good.stderr.count("greeting") == 1
    assert (bad.returncode, bad.stdout) == (1, "") and "put srun or ssh in front" in bad.stderr
    site.wait_until_clean()


def test_each_node_saves_what_the_job_added_or_the_job_fails(site):
    (project := site.box.export / "project").mkdir()
    site.box.put("project/code", b"code")
    (results := site.shared / "results").mkdir()
    os.chown(results, UID, UID)
    run = f"swarmcache run --hosts node1,node2 --data P={project} sh -c"

    good = site.shell(f"cd {results}; {run} 'hostname >$P/out; ssh node2 \"hostname >$P/out\"'")
    bad = site.shell(f"cd /; {run} 'echo 1 >$P/out; chmod 0 $P/out'")

    saved = {path.parts[-3]: path.read_text() for path in results.glob("*/*/P/out")}
    assert (good.returncode, saved) == (0, {"node1": "node1\n", "node2": "node2\n"}), good.stderr
    assert "node1, node2: --data P: the job wrote 'out' into the copy; saved in" in good.stderr
    assert bad.returncode == 1 and "not all could be saved" in bad.stderr, bad.stderr
    kept = re.search(r"they stay on this node, in (\S+)", bad.stderr)[1]
    assert site.shell(f"chmod 600 {kept}/P/out; cat {kept}/P/out; rm -r {kept}").stdout == "1\n"
    assert site.leftovers() == []


# --- space ----------------------------------------------------------------------------------------


def test_the_cache_can_fill_its_disk_and_evicts_nothing_that_the_job_was_given(site):
    files = [site.box.put(f"third{n}", os.urandom(SCRATCH_MIB // 4 * MIB)) for n in range(4)]
    task = f"for f in {' '.join(map(str, files))}; do swarmcache get $f; done | xargs ls -U"

    done = site.shell(f"swarmcache run sh -c '{task}'")

    assert [len(copies_in(done.stdout, file)) for file in files] == [1, 1, 1, 0], done.stderr
    assert f"{files[3]} needs 32.0 MiB" in done.stderr
    assert "96.0 MiB were given to this job: remove copies with 'swarmcache rm'" in done.stderr
    assert "min_free" not in done.stderr and "min_age" not in done.stderr
    limited = site.shell(
        f"swarmcache run swarmcache get {files[0]}", SWARMCACHE_CACHE__MAX_USAGE="20%"
    )
    assert limited.stdout == f"{files[0]}\n"
    assert "raise $SWARMCACHE_CACHE__MAX_USAGE" in limited.stderr


def test_a_kept_cache_gives_up_the_copies_of_earlier_jobs_only(site):
    first, second = (site.box.put(f"kept{n}", os.urandom(SCRATCH_MIB // 4 * MIB)) for n in (1, 2))
    run = "swarmcache run --keep-cache sh -c"

    done = site.shell(
        f"{run} 'swarmcache get {first}'; {run} 'swarmcache get {second}; swarmcache get {first}';"
        "rm -r $TMPDIR/swarmcache-1-kept"
    )

    assert done.stdout.splitlines()[2] == str(first), done.stderr
    assert len(copies_in(done.stdout, first)) == len(copies_in(done.stdout, second)) == 1


def test_copies_of_checkpoints_leave_the_disk_to_the_job(site):
    results = site.box.export / "results"
    results.mkdir()
    os.chown(results, UID, UID)
    save = f"head -c 20M /dev/urandom > $TMPDIR/new && swarmcache cp $TMPDIR/new {results}/$n"
    task = f"for n in 1 2 3 4; do {save} || exit; done; head -c 50M /dev/zero > $TMPDIR/new"

    done = site.shell(f"swarmcache run sh -c '{task}'; echo $?; rm $TMPDIR/new")

    assert done.stdout.splitlines()[-1] == "0", done.stderr
    assert len(list(results.iterdir())) == 4


def test_a_cache_in_memory_says_so_and_takes_half_of_the_jobs_memory(site):
    small, large = site.box.put("small", os.urandom(MIB)), site.box.put("large", bytes(40 * MIB))

    done = site.shell(
        f"swarmcache run --cache-dir /var/tmp swarmcache get {small} {large}",
        SLURM_MEM_PER_NODE="64",
    )

    copy, original = done.stdout.splitlines()
    assert copy.startswith("/var/tmp/swarmcache-") and original == str(large)
    assert (
        "the cache is in memory, because /var/tmp is a tmpfs, and takes up to 32.0 MiB"
        in done.stderr
    )


# --- degradation ----------------------------------------------------------------------------------


def test_nodes_that_cannot_share_a_mount_say_so_once(site):
    file = site.box.put("not_shared", os.urandom(MIB))
    shards = [site.box.put(f"shard{rank}", os.urandom(MIB)) for rank in range(4)]
    local = {"SWARMCACHE_DAEMON__NODE_LOCAL_PATHS": str(file)}
    _, apart = site.submit(f"swarmcache run srun swarmcache get {file}; echo over", **local)
    task = f"swarmcache get {site.box.export}/shard$SLURM_PROCID"
    _, sharded = site.submit(f"swarmcache run srun sh -c '{task}'; echo over")

    text = wait_for_text(apart, "over")

    assert text.count("nothing from peers") == 1
    assert "swarmcache: node1, node2, node3 and 1 more: got nothing from peers" in text
    text = wait_for_text(sharded, "over")
    assert all(copies_in(text, shard) for shard in shards)
    assert text.count("swarmcache: ") == 2, "only the choices and the summary"
    site.wait_until_clean()


def test_a_mount_that_is_not_shared_is_reported_once_if_there_are_other_nodes(site):
    site.box.put("on_daos", b"weights")
    options = f"directport={SFTP_PORT},allow_other,subtype=daos,fsname=dfuse"
    for node in site.box.nodes[:2]:
        node.run(["mkdir", "/run/daos"])
        node.run(["sshfs", f"fs:{site.box.export}", "/run/daos", "-o", options])
    run = "swarmcache run --prefetch /run/daos/on_daos"

    pair, alone = site.shell(f"{run} --hosts node1,node2 true"), site.shell(f"{run} true")

    warning = "warning: files below /run/daos (dfuse, type fuse.daos) are not shared"
    assert f"swarmcache: node1, node2: {warning}" in pair.stderr
    assert (pair.stderr.count(warning), alone.stderr.count(warning)) == (1, 0)


@pytest.mark.parametrize("command", ["run", "start"])
def test_what_a_daemon_logs_reaches_the_jobs_output(site, command):
    """The warning is about a modified copy. `stop` prints it if `start` has no file for that."""
    file = site.box.put(f"modified_{command}", b"weights")
    get = f"swarmcache get {file}"
    task = f"for n in 1 2; do p=$({get}); chmod u+w $p; echo more >> $p; done; {get}"
    script = f"swarmcache run sh -c '{task}'"
    if command == "start":
        script = f"swarmcache start 2>&1 | cat; {task}; swarmcache stop"

    done = site.shell(script)

    assert done.stderr.count(f"swarmcache: node1: warning: the copy of {file} was modified") == 1


def test_the_command_starts_although_the_mount_of_one_node_hangs(site):
    file, wedged = site.box.put("wedged", os.urandom(MIB)), site.box.nodes[2]
    hosts = ",".join(node.name for node in site.box.nodes[1:3])
    options = f"--hosts {hosts} --start-timeout 10 --prefetch {file}"

    with wedged.hung_mount():
        done = site.shell(f"swarmcache run {options} echo ran")
        wait_until(lambda: site.leftovers() == [], 30, "the end of all its processes")

    assert done.stdout == "ran\n"
    assert f"{wedged.name}: not waiting for its copies" in done.stderr


def test_doctor_does_not_judge_a_jobs_swarm_by_the_settings_file(site):
    done = site.shell("swarmcache run swarmcache doctor")

    assert "this is the swarm of a job" in done.stdout and "nothing is wrong" in done.stdout
    assert "without a secret" not in done.stdout and "cache.min_free" not in done.stdout


def test_a_daemon_that_dies_is_reported_while_the_job_runs_and_its_copies_stay(site):
    file = site.box.put("crash", b"weights")
    task = f"swarmcache get {file}; echo started; exec sleep 1000"
    run = site.first.start(["swarmcache", "run", "sh", "-c", task], env=site.env, uid=UID)
    (copy,) = copies_in(wait_for_text(run.stdout_file, "started"), file)
    (path,) = (each for top in site.files_on(site.first) for each in top.glob("daemon.sock"))

    with socket.socket(socket.AF_UNIX) as sock:
        sock.connect(str(path))
        credentials = sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
        os.kill(struct.unpack("3i", credentials)[0], signal.SIGKILL)

    run.wait_for_stderr("original paths: the daemon died of signal 9", 30)
    assert site.shell(f"cat {copy}").stdout == "weights"
    os.kill(run.pid, signal.SIGINT)
    run.wait(30)
    assert site.leftovers() == []


def test_bwa_finds_its_index_and_the_index_of_samtools_is_saved(site):
    bases = "".join(random.Random(1).choices("ACGT", k=5000))
    reference = site.box.put("ref.fa", f">c1\n{bases}\n".encode())
    reads = site.box.put("reads.fa", f">r\n{bases[200:300]}\n".encode())
    work = site.shared / "genomics"
    _, output = site.submit(
        f"""(set -e; mkdir {work}; cd {work}; bwa index -p hg {reference}; cp {reference} hg.fa
        bwa index hg.fa; bwa mem hg {reads} | samtools sort -o s.bam
        swarmcache run --data PREFIX=hg --data REF=hg.fa --data BAM=s.bam -- srun sh -ec '
            bwa mem $PREFIX {reads}; bwa mem $REF {reads}; samtools index $BAM
            realpath $PREFIX.bwt'
        set -- swarmcache-saved-*/*/by-path{work}/s.bam.bai; echo saved $#; cp $1 .
        swarmcache run --data BAM=s.bam -- srun samtools view {{BAM}} c1:250-260); echo exit $?"""
    )

    text = wait_for_text(output, "exit ")

    assert text.endswith("exit 0\n") and "\nsaved 4\n" in text, text
    assert text.count("r\t0\tc1\t201\t") == 12 and len(copies_in(text, work / "hg.bwt")) == 4, text
