"""`cp`, `mv` and `rsync` under `run`. ``generated_jobs/by_hand.py`` varies the calls."""

import os
import shutil
import struct
import subprocess
import tempfile
from pathlib import Path

import pytest

from swarmcache.run.logic.mounts import MOUNTS_MAX
from swarmcache.run.logic.protocol import Input, InputKind
from swarmcache.run.originals import may_write_to
from tests.support.local_daemons import LocalDaemons
from tests.support.run.jobs import SWARMCACHE
from tests.support.run.mounts import crowd, put
from tests.support.tools import installed
from tests.support.users import ANN

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("user_namespaces")]
needs_rsync = pytest.mark.usefixtures("rsync")
IS_MOUNTED = 'is_mounted() { grep -qF " $1 " /proc/self/mountinfo; }'


@pytest.fixture
def rsync():
    installed("rsync")


@pytest.fixture
def nfs(tmp_path):
    for name in ("a", "b", "sub/c"):
        (tmp_path / "nfs" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "nfs" / name).write_text(f"old {name}\n")
    (tmp_path / "home").mkdir()
    (tmp_path / "home/new").write_text("new\n")
    return tmp_path / "nfs"


@pytest.fixture
def permanent(tmp_path_factory):
    with LocalDaemons(tmp_path_factory.mktemp("node")) as local:
        local.start_tracker()
        yield local.start_daemon().socket


def job(nfs, script, *options, socket="/no/daemon", run=True, before=(), **identity):
    home = nfs.parent / "home"
    environ = {"PATH": f"{SWARMCACHE.parent}:{os.defpath}", "N": str(nfs), "HOME": str(home)}
    environ |= {"SWARMCACHE_SOCKET": str(socket), "SWARMCACHE_RUN__CACHE_DIR": f"{nfs.parent}"}
    words = [SWARMCACHE, "run", *(options or [f"--mount={nfs}"])] if run else []
    words = [*before, *words, "bash", "-c", f"{IS_MOUNTED}\n{script}"]
    return subprocess.run(
        words, env=environ, cwd=home, capture_output=True, text=True, check=False, **identity
    )


def saved(nfs):
    files = nfs.parent.glob(f"home/swarmcache-saved-*/*/by-path{nfs}/**/*")
    return {file.name: file.read_text() for file in files if file.is_file()}


def statuses(top):
    entries = {path: path.lstat() for path in top.rglob("*")}
    return {path: (it.st_mode, it.st_ino, it.st_gid) for path, it in entries.items()}


@pytest.mark.smoke
def test_only_the_overwritten_file_loses_its_mount(nfs):
    done = job(nfs, "cp new $N/a; cat $N/a; is_mounted $N/b && ! echo more >>$N/b")

    assert (done.returncode, done.stdout) == (0, "new\n"), done.stderr
    assert (nfs / "a").read_text() == "new\n"
    assert "original" not in done.stderr and "changed" not in done.stderr


def test_cp_with_parents_starts_python_only_if_it_may_meet_a_mount(nfs):
    script = """
        mkdir -p sub w/sub; cp new sub/c; cd $N
        _SWARMCACHE_PYTHON=/bin/false cp --parents sub/c ~/w && cd && cp --parents sub/c $N
    """

    done = job(nfs, script)

    assert (done.returncode, (nfs / "sub/c").read_text()) == (0, "new\n"), done.stderr


def test_nothing_is_released_for_a_call_that_writes_no_data(nfs):
    calls = "cp -n new $N/a; touch -d 2000-01-01 new; cp -u new $N/a; cp /dev/null $N/a; mv $N/a ."
    done = job(nfs, f"{calls}; is_mounted $N/a")

    assert (done.returncode, saved(nfs)) == (0, {}), done.stderr


def test_the_result_is_saved_if_the_original_has_changed(nfs):
    # A second hard link leads past the mount.
    script = "cp -r $N w; echo theirs | tee -a ../alias/a >>../alias/b; echo mine >>w/a"
    script += "; cp -r w/. $N; rm -r w"
    (nfs.parent / "alias").mkdir()
    for name in "ab":
        os.link(nfs / name, nfs.parent / "alias" / name)

    done = job(nfs, script)

    assert (done.returncode, saved(nfs)) == (4, {"a": "old a\nmine\n"}), done.stderr
    assert "the original has changed" in done.stderr
    assert (nfs / "a").read_text() == "old a\ntheirs\n"


@pytest.mark.parametrize("tool", ["cp", "swarmcache cp"])
def test_a_link_to_its_destination_is_no_result(nfs, tool):
    os.link(nfs / "a", nfs.parent / "alias")
    script = f"mkdir w; ln -s $N/a w; echo theirs >>../alias; {tool} -r w/. $N; true"

    done = job(nfs, script)

    assert done.returncode == 0, done.stderr
    assert (nfs / "a").read_text() == "old a\ntheirs\n"


def test_a_whole_mount_takes_no_result_and_the_commands_own_code_stays(nfs):
    crowd(nfs / "many")

    assert job(nfs, "cp -r $N/many w; cp -r w/. $N/many; true").returncode == 0
    done = job(nfs, "mv new $N/many/; rm -f new; exit 7")

    assert (done.returncode, saved(nfs)) == (7, {"new": "new\n"}), done.stderr


@needs_rsync
def test_the_tools_behave_as_without_wrappers(nfs):
    script = """
        exec 2>&1; cd "$(mktemp -d -p .)"; echo x >'-x y'; mkdir d
        t() { "$@"; echo "code $?"; }
        t cp; t cp --s a b; t cp -t; t mv missing $N/a; t ln; t rsync --bogus a $N
        t cp -v -- -x* $N/a; t cp $N/b $N/b; echo piped | t cp /dev/stdin $N/b; cat $N/b
        echo n | t cp -i -- -x* $N/sub/c; t env -i "$(command -v cp)" -v -- -x* d
        mkfifo f; cp f $N/sub/c & exec 3>f; kill $!; wait $! 2>/dev/null; echo "code $?"
    """
    cached = job(nfs, script).stdout

    assert cached == job(nfs, script, run=False).stdout


def test_a_shared_file_keeps_its_write_permission(nfs, permanent):
    (nfs / "large").write_bytes(bytes(5 << 20))
    before = statuses(nfs)

    done = job(nfs, "cp -a $N/large w; stat -c %a w; cp -a w $N/large", socket=permanent)

    assert (done.returncode, done.stdout) == (0, "444\n"), done.stderr
    assert statuses(nfs) == before


@needs_rsync
@pytest.mark.parametrize("call", ['cd "$D"; rsync -a --delete ./ $N', 'rsync -a --del "$D" $N/..'])
@pytest.mark.parametrize("shared_files", [0, 20])
def test_rsync_out_of_a_copy_changes_only_what_the_job_has(nfs, permanent, call, shared_files):
    outside = nfs.parent / "outside"
    outside.mkdir()
    (outside / "Fe").write_text("licensed")
    (nfs / "POT*CAR").symlink_to(outside / "Fe")
    (nfs / "all").symlink_to(outside)
    for number in range(shared_files):
        (nfs / f"sub/{number}").write_bytes(bytes(4 << 20))
    before = statuses(nfs)
    edits = 'cd "$D"; rm -f b; echo result >sub/result; ln -s sub/result latest'

    done = job(nfs, f"{edits}; {call}", f"--data=D={nfs}", socket=permanent)

    assert done.returncode == 0, done.stderr
    after = statuses(nfs)
    assert after.keys() ^ before.keys() == {nfs / "b", nfs / "sub/result", nfs / "latest"}
    assert all(after.get(path, status) == status for path, status in before.items())


@needs_rsync
@pytest.mark.parametrize("call", ['"${D%/*}/" $N', '"$(realpath "${D%/*}")" $N/..'])
def test_rsync_of_a_files_directory_spares_its_neighbours_and_its_mode(nfs, call):
    nfs.chmod(0o2775)
    before = statuses(nfs) | {nfs: statuses(nfs.parent)[nfs]}

    done = job(nfs, f'echo index >"$D.idx"; rsync -a --delete {call}', f"--data=D={nfs}/a")

    assert done.returncode == 0, done.stderr
    assert before.items() <= statuses(nfs.parent).items()
    assert (nfs / "a.idx").exists() and (nfs.parent / "home/new").exists()


@needs_rsync
def test_rsync_gets_the_rules_that_it_reads_from_a_pipe(nfs):
    script = "mkdir w; cp new w/a; echo 'P /sub' | rsync -rI --delete -f 'merge -' w/ $N"
    (nfs / "sub/c").write_text("")  # an empty file is not mounted

    done = job(nfs, script)

    assert (nfs / "sub/c").exists() and (nfs / "a").read_text() == "new\n", done.stderr


@needs_rsync
@pytest.mark.parametrize(
    "call",
    [
        "rsync -a w/ $N --time-limit 5",
        "rsync -aI --max-size 1M w/a $N/a",
        "cp -a w earlier; rsync -a --link-dest ~/earlier w/ $N",
        "mkfifo list; echo a >list & rsync -a --files-from list w $N",
        "POSIXLY_CORRECT=1 rsync -a -- w/a $N",
    ],
)
def test_rsync_delivers_whatever_its_options(nfs, call):
    done = job(nfs, f"mkdir w; cp new w/a; {call}")

    assert (done.returncode, (nfs / "a").read_text()) == (0, "new\n"), done.stderr


@needs_rsync
def test_rsync_leaves_unchanged_hard_links_alone(nfs):
    os.link(nfs / "a", nfs / "a2")

    done = job(nfs, "rsync -aH $N/ w/ && cp new w/result && rsync -aH w/ $N/")

    assert (done.returncode, (nfs / "a").stat().st_nlink) == (0, 2), done.stderr


@needs_rsync
@pytest.mark.parametrize(
    "call",
    [
        "cp -a w earlier; rsync -a --link-dest=$HOME/earlier w/ $N/many",
        "mkdir -p $N/many/x/y; rsync w/sub $N/many/x/y/sub",
        "mkdir -p $N/many/x/y; rsync -r w/ $N/many/x/y/",
        "rsync -a --force w/ $N",
    ],
)
def test_what_a_mount_refuses_to_rsync_is_saved(nfs, call):
    crowd(nfs / "many")

    done = job(nfs, f"mkdir w; mv new w/sub; {call}; rm -rf w earlier")

    assert (done.returncode, saved(nfs)) == (4, {"sub": "new\n"}), done.stderr


@needs_rsync
def test_rsync_out_of_a_copy_obeys_its_options_for_modes(nfs):
    job(nfs, 'rsync -a --chmod=F664 "$D/" $N', f"--data=D={nfs}")

    assert (nfs / "a").stat().st_mode & 0o777 == 0o664


@needs_rsync
def test_rsync_out_of_a_copy_closes_what_the_job_has_closed_to_its_group(nfs):
    for name, mode in {"a": 0o640, "b": 0o664, "sub": 0o750}.items():
        (nfs / name).chmod(mode)

    job(nfs, 'cd "$D"; chmod g= a sub; chmod g-w b; rsync -a ./ $N', f"--data=D={nfs}")

    modes = [(nfs / name).stat().st_mode & 0o777 for name in ("a", "b", "sub")]
    assert modes == [0o600, 0o644, 0o700]


@needs_rsync
def test_rsync_takes_full_paths_out_of_a_mount_and_back(nfs):
    # The limit on CPU time ends an endless loop.
    script = "ulimit -St 20; rsync -rR $N/a $N/sub w && cp new w$N/a && cd w && rsync -rR .$N/a /"

    done = job(nfs, script)

    assert (done.returncode, (nfs / "a").read_text()) == (0, "new\n"), done.stderr
    assert (nfs.parent / f"home/w{nfs}/sub/c").exists()


@needs_rsync
def test_rsync_delivers_a_result_whose_name_is_also_beside_another_source(nfs):
    (nfs / "new").symlink_to(nfs.parent / "earlier")
    (nfs.parent / "earlier").write_text("earlier\n")

    done = job(nfs, 'rsync -a "$D/a" new $N', f"--data=D={nfs}")

    assert (done.returncode, (nfs / "new").read_text()) == (0, "new\n"), done.stderr


@needs_rsync
@pytest.mark.as_root
def test_rsync_does_not_open_a_private_result_to_the_group_of_its_directory():
    team = 54400
    with tempfile.TemporaryDirectory(dir="/var/tmp") as name:
        nfs, home = Path(name, "nfs"), Path(name, "home")
        put(nfs, "input")
        put(home, "result")
        for path in (nfs.parent, nfs, home, home / "result"):
            os.chown(path, ANN, team if path == nfs else ANN)
        nfs.chmod(0o2775)

        done = job(nfs, "rsync -a result $N", user=ANN, group=ANN, extra_groups=[team])

        assert (done.returncode, (nfs / "result").stat().st_gid) == (0, ANN), done.stderr


def test_an_original_keeps_its_acl(nfs):
    (nfs / "a").write_bytes(bytes(100_000))
    entries = [(1, 6, -1), (2, 6, 61002), (4, 0, -1), (16, 6, -1), (32, 0, -1)]
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
    try:
        os.setxattr(nfs / "a", "system.posix_acl_access", acl)
    except OSError as error:
        pytest.skip(f"no ACLs: {error}")

    done = job(nfs, "cp -a $N/a w && cp -a w $N/a")

    assert done.returncode == 0, done.stderr
    assert os.getxattr(nfs / "a", "system.posix_acl_access") == acl


def test_results_for_a_directory_that_a_whole_mount_has_refused_are_saved(nfs):
    crowd(nfs / "many")

    done = job(nfs, "mkdir $N/many/out; echo 2 >more; cp new more $N/many/out; rm new more")

    assert (done.returncode, saved(nfs)) == (4, {"new": "new\n", "more": "2\n"}), done.stderr


def test_a_result_that_cannot_replace_an_excluded_file_of_a_whole_mount_is_saved(nfs):
    put(nfs / "many", *map(str, range(MOUNTS_MAX + 1)))  # with fewer, they are mounted singly
    (nfs / "many/log").write_text("old\n")

    done = job(nfs, "mv new $N/many/log; rm -f new", f"--mount={nfs}", "--exclude=log")

    assert (done.returncode, saved(nfs)) == (4, {"log": "new\n"}), done.stderr


def test_results_that_have_one_destination_by_a_refused_step_are_all_saved(nfs):
    crowd(nfs / "many")

    job(nfs, "mkdir $N/many/out; echo 2 >more; for f in new more; do cp $f $N/many/out; done")

    assert saved(nfs) == {"out": "new\n", "out~more": "2\n"}


def test_directories_that_have_one_destination_by_a_refused_step_are_all_saved(nfs):
    crowd(nfs / "many")
    each = "mkdir $d; echo $d >$d/result; cp -r $d $N/many/out"

    job(nfs, f"mkdir $N/many/out; for d in x y z x; do {each}; done")

    assert saved(nfs) == {"result": "x\n", "result.~2~": "y\n", "result.~3~": "z\n"}


def test_a_repeated_copy_of_the_working_directory_does_not_save_the_saved_files(nfs):
    crowd(nfs / "many")

    job(nfs, "cp -r . $N/many; echo last >new; cp -r . $N/many")

    files = nfs.parent.glob("home/swarmcache-saved-*/**/new")
    assert [file.read_text() for file in files] == ["last\n"]


def test_a_released_file_is_saved_if_its_directory_cannot_be_replaced(nfs):
    (nfs / "sub/d").write_text("stays mounted\n")
    script = "cp -r $N/sub .; cp new $N/sub/c; echo last >sub/c; rm -r $N/sub; mv sub $N; rm -r sub"

    done = job(nfs, script)

    assert (done.returncode, saved(nfs)) == (4, {"c": "last\n"}), done.stderr


def test_a_directory_can_take_the_name_that_one_with_mounts_has_left(nfs):
    done = job(nfs, "mkdir sub; mv new sub/c; cp sub/c a; mv $N/sub $N/earlier; mv a sub $N")

    assert (done.returncode, saved(nfs)) == (0, {}), done.stderr
    assert (nfs / "sub/c").read_text() == "new\n"


@pytest.mark.parametrize(
    "script", ["PATH=/usr/bin:/bin; cp new $N/a", 'ln -s "$(command -v cp)"; ./cp new x; cp x $N/a']
)
def test_a_tool_works_however_the_script_finds_it(nfs, script):
    done = job(nfs, script)

    assert (nfs / "a").read_text() == "new\n", done.stderr


@pytest.mark.box
@pytest.mark.parametrize("layout", ["a program for each", "one program for all"])
def test_a_full_path_is_wrapped_where_it_is_a_symbolic_link(nfs, layout):
    layer = nfs.parent / "layer"
    layer.mkdir()
    (layer / "tools").write_text('#!/bin/sh\nexec "/usr/bin/gnu${0##*/}" "$@"\n')
    (layer / "tools").chmod(0o755)
    for tool in ("cp", "mv", "cat"):
        shutil.copy(f"/usr/bin/{tool}", layer / f"gnu{tool}")
        (layer / tool).symlink_to(f"gnu{tool}" if layout == "a program for each" else "tools")
    mount = f'mount -t overlay -o lowerdir={layer}:/usr/bin bin /usr/bin && exec "$@"'
    script = "/bin/cp new $N/a && /usr/bin/mv new $N/b && /bin/cat $N/a $N/b"

    done = job(nfs, script, before=["unshare", "-m", "sh", "-c", mount, "sh"])

    assert (done.returncode, done.stdout) == (0, "new\nnew\n"), done.stderr


def test_a_job_that_can_write_to_no_original_copies_nothing_back(nfs, monkeypatch):
    given = Input(InputKind.MOUNT, bytes(nfs))
    writable = set()
    monkeypatch.setattr(os, "access", lambda path, _: Path(os.fsdecode(path)) in writable)
    assert not may_write_to(given)

    writable.add(nfs / "sub/c")
    assert may_write_to(given)
