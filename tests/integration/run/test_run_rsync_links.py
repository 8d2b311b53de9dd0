"""`rsync` in a job's user namespace, where it cannot tell a link of root from a stranger's."""

import os
import shutil
import subprocess
import tempfile
from pathlib import Path

import pytest

from tests.support.run.jobs import SWARMCACHE
from tests.support.tools import installed
from tests.support.users import ANN

pytestmark = [pytest.mark.slow, pytest.mark.as_root, pytest.mark.usefixtures("user_namespaces")]
STRANGER, TEAM = 54401, 54400
# Each is followed by its exit code. $S is a link of root, and ~/mine is the user's link to that.
CALLS = """
    t rsync -a w/ $S/a
    t rsync -a w/ ../scratch/b/
    t rsync -a w ~/mine
    t rsync -a w/result $S/renamed
    t rsync -a w/result $S/to-file
    t rsync -a w/ $S/dangling/
    t rsync -a --mkpath w/ $S/c/d/
    t rsync -rR $S/a/result $S/e
    t /usr/bin/rsync -a w/ $S/f --time-limit 5
    t rsync -a --exclude-from $S/list --log-file=$S/a/log w/ $S/g
    t rsync -a -f ".- $S/list" -T$S/a w/ $S/h
    t rsync -a --files-from=$S/list w $S/i
    t rsync -a --files-from=<(echo result) w $S/j
    rsync -a --log-file=/dev/stdout w/ $S/s | grep -c result
    echo result | t rsync -a --exclude-from=/dev/stdin w/ $S/k
    t rsync -a --link-dest=../latest w/ $S/l; stat -c %h $S/l/result
    t rsync -aIb --backup-dir $S/m --partial-dir=$S/n w/ $S/f
    t rsync -a --only-write-batch=$S/batch w/ $S/o; t rsync -a --read-batch $S/batch $S/o
    t rsync -a -e ./remote host:$HOME/w/ $S/p
    rsync -a w/ $S/t; echo '- other' >$S/t/.rsync-filter; t rsync -aF $S/t/ $S/u
    t rsync -a w/ $S/strangers/q
    t rsync -a --exclude-from=$S/strangers/list w/ $S/r
    t rsync -a w/ $S/in
"""


@pytest.fixture
def top():
    if "--insecure-links" not in subprocess.getoutput(f"{installed('rsync')} --help"):
        pytest.skip("this rsync follows every link")
    with tempfile.TemporaryDirectory(dir="/var/tmp") as name:
        os.chmod(name, 0o755)
        yield Path(name).resolve()


def lay_out(top):
    for name in ("home", "lustre", "cache"):
        shutil.rmtree(top / name, ignore_errors=True)
    files = {"home/w/result": "new", "home/w/other": "other", "lustre/list": "result\n"}
    files |= {"lustre/in/result": "earlier", "home/remote": '#!/bin/sh\nshift; exec "$@"\n'}
    for name, text in {**files, "cache/file": "", "fixed/input": "data"}.items():
        (top / name).parent.mkdir(parents=True, exist_ok=True)
        (top / name).write_text(text)
        (top / name).chmod(0o755)
    (top / "home/mine").symlink_to(top / "scratch")
    (top / "lustre/latest").symlink_to(top / "scratch/a")
    subprocess.run(["chown", "-hR", f"{ANN}:{ANN}", "home", "lustre", "cache"], cwd=top, check=True)
    (top / "fixed").chmod(0o755)

    (top / "scratch").unlink(missing_ok=True)
    (top / "scratch").symlink_to("lustre")
    for name, target in {"to-file": "list", "dangling": "none", "strangers": "."}.items():
        (top / "lustre" / name).symlink_to(target)
    os.lchown(top / "lustre/strangers", STRANGER, STRANGER)


def outcome(top, script, *before):
    """What a script prints, and the entries that it leaves. Its stderr comes last."""
    lay_out(top)
    environ = {"PATH": f"{SWARMCACHE.parent}:{os.defpath}", "HOME": f"{top}/home"}
    environ |= {"S": f"{top}/scratch", "SWARMCACHE_SOCKET": "/no/daemon"}
    environ |= {"SWARMCACHE_RUN__CACHE_DIR": f"{top}/cache"}
    done = subprocess.run(
        [*before, "bash", "-c", f't() {{ "$@"; echo "$? of ${{*: -1}}"; }}\n{script}'],
        env=environ,
        cwd=top / "home",
        capture_output=True,
        text=True,
        check=False,
        **{"user": ANN, "group": ANN, "extra_groups": [TEAM]},
    )
    entries = {path: path.is_symlink() for path in (top / "lustre").rglob("*")}
    return done.stdout.splitlines(), entries, (top / "lustre/in/result").read_text(), done.stderr


@pytest.mark.parametrize("mounted", ["fixed", "scratch/in"])
def test_rsync_follows_the_same_links_as_without_the_namespace(top, mounted):
    *expected, _ = outcome(top, CALLS)

    *seen, said = outcome(top, CALLS, SWARMCACHE, "run", f"--mount={top}/{mounted}")

    assert seen == expected, said
    failed = [
        line.rpartition("scratch/")[2] for line in seen[0] if " of " in line and line[0] != "0"
    ]
    assert failed == ["dangling/", "strangers/q", "r"]


def test_a_nested_job_follows_the_links_of_root(top):
    run = (SWARMCACHE, "run", f"--mount={top}/fixed")

    lines, *_, said = outcome(top, "t rsync -a w/ $S/a", *run, *run)

    assert lines == [f"0 of {top}/scratch/a"], said


def test_a_job_with_a_read_only_original_follows_the_links_of_root(top):
    (top / "large").write_bytes(b"x" * (20 << 20))
    os.chown(top / "large", ANN, ANN)
    run = ("env", "SWARMCACHE_CACHE__MAX_USAGE=16MiB", SWARMCACHE, "run", f"--data=F={top}/large")

    lines, *_, said = outcome(top, "stat -c %u /; t rsync -a w/ $S/a", *run)

    assert lines[0] != "0" and lines[1:] == [f"0 of {top}/scratch/a"], said


def test_a_job_that_can_write_no_input_makes_no_dry_run(top):
    (top / "bin").mkdir(mode=0o755)
    (top / "bin/rsync").write_text('#!/bin/sh\necho "$@" >>~/calls\n')
    for path in (top / "bin", top / "bin/rsync"):
        path.chmod(0o755)
    run = ("env", f"PATH={top}/bin:{os.defpath}", SWARMCACHE, "run", f"--mount={top}/fixed")
    script = "rsync -a ../scratch/in/ ../fixed/ --new=1 $S// -v; rsync -a w/ ../fixed; cat calls"

    lines, *_, said = outcome(top, script, *run)

    assert lines == [f"-a ../scratch/in/ ../fixed/ --new=1 {top}/lustre// -v", "-a w/ ../fixed"], (
        said
    )
