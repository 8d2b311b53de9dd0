"""The checks. The first line of a docstring is the row's title, and the result is its remark.

Each begins with both clients in a new private directory, and raises Failure or Skipped.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from math import inf

from tests.file_systems import changes
from tests.file_systems.changes import await_same, cached_view, require_same, view
from tests.file_systems.clients import Client, Pair
from tests.file_systems.shell import Failure, Shell

AT_ONCE = "at once"
PLAIN_READ = "even a read without swarmcache"
LARGE_BYTES = 3_000_001
SMALL_BYTES = 100_000
# Ceph counts the reads of its metadata server too. Each file whose reads are counted is larger.
METADATA_BYTES = 32_000
FUSE_CACHE_MAX_S = 10.0
# A node needs a few seconds to drop a mount, and up to 30 s if its file server is slow.
DROP_MAX_S = 45.0
RUN = "swarmcache run --hosts localhost --start-timeout 300"

# Otherwise the writer's page cache would hide a second read.
_UNCACHE = """
    find . -type f -exec sync {} \\; -exec dd if={} iflag=nocache count=0 status=none \\;
"""
_VENV = """
    python3 -m venv --without-pip venv
    package=$(echo venv/lib/python3*/site-packages)/package
    mkdir "$package"; echo 'ANSWER = 42' >"$package/__init__.py"
"""


class Skipped(Exception):
    """A check cannot run here."""


def same_attributes(pair: Pair) -> str:
    """Both clients see the same attributes"""
    pair.a.run("echo content >file; sync file")
    show = "stat -c 'owner %u, size %s, mtime %.9Y, ctime %.9Z, inode %i' - <file"

    seen_by_b = pair.b.run(show)
    _require_equal("the attributes", seen_by_b, pair.a.run(show))
    return "whole seconds" if seen_by_b.count(".000000000") == 2 else ""


def one_copy(pair: Pair) -> str:
    """One copy leaves the server"""
    content = """
        swarmcache get --strict file directory >"$local/copies"
        { read -r file; read -r directory; } <"$local/copies"
        unpacked=$(swarmcache get --extract archive.tar)
        cat "$file" "$directory"/{large,small} "$unpacked/directory/small" | cksum
    """
    pair.a.run(f"""
        umask 077
        mkdir directory; head -c {SMALL_BYTES} /dev/urandom >directory/small
        tar cf archive.tar directory
        head -c {LARGE_BYTES} /dev/urandom | tee file contested >directory/large
    """)
    expected = pair.a.run("cat file directory/{large,small,small} | cksum")
    contested = pair.a.run(f"cksum <contested; {_UNCACHE}")

    with _sending_at_most(pair, 3.1 * LARGE_BYTES + 2 * SMALL_BYTES, at_least=2 * LARGE_BYTES):
        _require_equal("the first copy", pair.b.run(content), expected)
        copies = pair.on_both('cksum <"$(swarmcache get --strict contested)"')
        _require_equal("simultaneous copies", copies, [contested, contested])

    with _sending_at_most(pair, 0):
        _require_equal("the copy from the peer", pair.a.run(content), expected)
    return "counted at the server" if pair.site.served else "counted by the daemons"


def changes_are_noticed(pair: Pair) -> str:
    """`get` notices each kind of change"""
    paths = [*changes.paths_below("file", "d/link"), *changes.paths_below("directory")]
    for top in ("file", "directory"):
        changes.create(pair.b.user, top)
    require_same("the first get", cached_view(pair.a.user, paths), view(pair.b.user, paths))

    for top in ("file", "directory"):
        changes.change(pair.b.user, top)
    expected = view(pair.b.user, paths)

    remark = _require_noticed(pair.a.user, expected)
    require_same("get on the writer's node", cached_view(pair.b.user, paths), expected)
    return remark


def _require_noticed(reader: Shell, expected: changes.View) -> str:
    """Require that ``get`` is right at once, or else as soon as a plain read is."""
    with suppress(Failure):
        require_same("get", cached_view(reader, expected), expected)
        return AT_ONCE

    await_same(PLAIN_READ, lambda: view(reader, expected), expected)
    require_same("get", cached_view(reader, expected), expected)
    return "as soon as a plain read does"


def results_are_whole(pair: Pair) -> str:
    """Results of `cp` appear whole, and are cached"""
    pair.a.run(f"""
        cd "$local"; mkdir -p tree/part
        head -c {LARGE_BYTES} /dev/urandom | tee result >tree/large
        head -c 20000 /dev/urandom | split -b 1000 - tree/part/
    """)
    sizes = "stat -c '%n %s' $name $name/large $name/part/* 2>/dev/null | grep -v '^tree ' || true"
    for name in ("result", "tree"):
        at_first_sight = f"""
            until compgen -G '{name}*' >/dev/null || [[ -e failed ]]; do sleep 0.2; done
            name={name}; {sizes}
        """
        pair.b.user.start(at_first_sight)
        pair.a.run(f'swarmcache cp -r "$local/{name}" . || {{ touch failed; false; }}')
        whole = pair.a.run(f'cd "$local"; name={name}; {sizes}')
        _require_equal(f"the {name} at first sight", pair.b.user.finish(), whole)

    with _sending_at_most(pair, 0):
        cached = pair.b.run("swarmcache get -0 --strict result tree/large | xargs -0 cat | cksum")
    _require_equal("the copies", cached, pair.a.run('cat "$local"/{result,tree/large} | cksum'))

    content = "cksum result tree/large tree/part/*"
    _require_equal("the results", pair.b.run(content), pair.a.run(f'cd "$local"; {content}'))
    return ""


def lost_access(pair: Pair) -> str:
    """`get` refuses a file after `chmod 0`"""
    pair.b.run("echo content >file")
    pair.a.run("swarmcache get --strict file")

    pair.b.run("chmod 0 file")

    await_same(PLAIN_READ, lambda: view(pair.a.user, ["file"]), {"file": changes.UNREADABLE})
    _require_denied(pair.a.user, "file")
    return ""


def other_users(pair: Pair) -> str:
    """Another user gets only what they may read"""
    if not pair.site.users:
        raise Skipped("needs root and --users")

    pair.a.run("""
        mkdir mixed; mkdir -m 700 closed
        echo public | tee public >mixed/public
        echo secret | tee private mixed/private >closed/file; chmod 600 private mixed/private
    """)
    copies = pair.a.run("swarmcache get --strict private closed/file public mixed").splitlines()

    for client in (pair.a, pair.b):
        client.run("chmod 755 .")  # on each client, since it may cache the mode
        with client.shell(as_other_user=True) as other:
            allowed = view(other, ["public", "mixed"])
            require_same("the other user's get", cached_view(other, allowed), allowed)
            _require_denied(other, "private closed/file")
            require_same(
                "the other user's read of the copies",
                view(other, copies),
                dict.fromkeys(copies, changes.UNREADABLE),
            )
    return ""


def _require_denied(shell: Shell, paths: str) -> None:
    said = shell.run(f'swarmcache get {paths} 2>&1 || echo "exit code $?"')
    is_each_denied = said.count("Permission denied") == len(paths.split())
    if not is_each_denied or not said.endswith("exit code 1") or "/cache/" in said:
        raise Failure(f"get has not refused {paths}: {said}")


def environments(pair: Pair) -> str:
    """A venv runs from the copy of `env`"""
    pair.a.run(_VENV)

    program = "import package, sys; print(sys.prefix)"
    prefix = pair.b.run(f'"$(swarmcache env --strict venv)/bin/python" -c "{program}"')

    if not prefix.startswith(f"{pair.b.local}/cache/"):
        raise Failure(f"the venv runs from {prefix}")
    return ""


def mounts_work(pair: Pair) -> str:
    """`run --mount` of a venv and data works"""
    pair.a.run(f"{_VENV}\nmkdir set; head -c {LARGE_BYTES} /dev/urandom >set/reads")
    expected = pair.a.run(f"echo chr1 >set/names; echo 42; cksum <set/reads; {_UNCACHE}")
    work = """
        mountpoint set/reads >&2; mountpoint set/names >&2
        mountpoint venv/lib/python3*/site-packages/package/__init__.py >&2
        venv/bin/python -B -c 'import package; print(package.ANSWER)'; cksum <set/reads
    """

    # A base Python other than the system's may be copied too, and its size is unknown.
    base_prefix = pair.a.run("python3 -c 'import sys; print(sys.base_prefix)'")
    allowed_bytes = 1.1 * LARGE_BYTES if base_prefix == "/usr" else inf

    with _sending_at_most(pair, allowed_bytes), ExitStack() as stack:
        jobs = [stack.enter_context(_job(client, "venv set")) for client in (pair.a, pair.b)]
        for job in jobs:
            _require_equal("the job's result", job.run(work), expected)

        jobs[0].run("swarmcache cp set/names set/index")
        written = view(jobs[0], ["set/index"])
        await_same("the other job's read", lambda: view(jobs[1], written), written)
    return ""


def mounts_harm_no_other_process(pair: Pair) -> str:
    """Mounts hide no change from other processes"""
    pair.a.run("chmod 755 .")
    packages = "venv/lib/python3/site-packages"  # its directories get anchors
    tops = ("single", "whole", packages)
    for top in (*tops, "unmounted"):
        changes.create(pair.b.user, top)
    markers = changes.paths_below("whole", "d/.singularity.d")  # an image is mounted whole
    pair.b.run(f"mkdir {' '.join(markers)}; echo 'home = /usr/bin' >venv/pyvenv.cfg")
    paths = [path for top in tops for path in changes.paths_below(top)]
    replaced = ["single/rotated/d/f", *(f"{top}/directory-swapped/d" for top in tops)]

    with _job(pair.a, "single whole venv") as job, pair.a.shell(as_other_user=True) as outsider:
        job.run(f"for each in {replaced[0]} {' '.join(replaced[2:])}; do mountpoint $each; done")
        view(outsider, [*paths, "unmounted"])

        for top in (*tops, "unmounted"):
            changes.change(pair.b.user, top)
        _await_plain_read(pair, outsider, "unmounted")

        expected = view(pair.b.user, paths)
        await_same("a read outside the job", lambda: view(outsider, paths), expected, DROP_MAX_S)
        require_same("the job's read", view(job, replaced), view(pair.b.user, replaced))

        pair.a.run("echo appended >>single/rotated/d/f")
        appended = {"single/rotated/d/f": "new appended;.", "single/rotated/previous": "old;."}
        await_same("an append outside the job", lambda: view(pair.b.user, appended), appended)

        job.run("mountpoint single/entry-added/d/f")  # an unchanged file keeps its mount
        return _remove_beside_job(pair, "single/entry-added/d/f")


def _remove_beside_job(pair: Pair, mounted: str) -> str:
    """Remove a mounted file outside the job. Lustre's refusal is a documented limit."""
    said = pair.a.run(f"rm {mounted} 2>&1 || true")
    if pair.fs_type == "lustre" and said.endswith("Device or resource busy"):
        return "but that node cannot remove a mounted file"

    _require_equal("the message of rm", said, "")
    return ""


def scans_spread_no_stale_name(pair: Pair) -> str:
    """A node with mounts and readers passes no old file on"""
    _require_namespaces(pair.a)
    pair.b.run("""
        mkdir -p tree/part outside; ln -s ../outside/f tree/link
        echo old | tee {tree,tree/part}/f >outside/f
    """)

    # Unlike a job's mounts, these stay for as long as the scan takes.
    with pair.a.shell("unshare --map-root-user --mount") as holder, pair.a.shell() as reader:
        holder.run("for each in tree/f tree/part outside/f; do mount -n --bind $each $each; done")
        # On GlusterFS, it is constant use that keeps a name stale.
        reader.tell("while sleep 0.1; do ls -l tree/part; done &>/dev/null & trap 'kill $!' EXIT")
        reader.run("cat tree/part/f")
        pair.b.run("""
            mv tree/part part.old; mkdir tree/part; echo new >tree/part/f
            for each in tree outside; do mv $each/f $each.old; echo new >$each/f; done
        """)
        expected = view(pair.b.user, ["tree"])
        with suppress(Failure):  # cached names expire, whereas stale ones stay
            await_same(PLAIN_READ, lambda: view(pair.a.user, expected), expected, FUSE_CACHE_MAX_S)

        pair.a.run("swarmcache get tree")
        from_that_scan = cached_view(pair.b.user, ["tree"], "--max-stale 1h")

    require_same("get on the other node", from_that_scan, expected)
    return ""


def _await_plain_read(pair: Pair, reader: Shell, path: str) -> None:
    """Wait until the file system itself shows a reader what client b has written."""
    await_same(PLAIN_READ, lambda: view(reader, [path]), view(pair.b.user, [path]))


def _job(client: Client, mounted: str) -> Shell:
    _require_namespaces(client)
    return client.shell(f"{RUN} --mount {mounted} --")


def _require_namespaces(client: Client) -> None:
    try:
        client.run("unshare --map-root-user --mount true")
    except Failure as failure:
        raise Skipped("needs user namespaces") from failure


@contextmanager
def _sending_at_most(pair: Pair, allowed_bytes: float, at_least: int = 0) -> Iterator[None]:
    before = pair.sent_bytes()
    yield

    sent_bytes = pair.sent_bytes() - before
    if sent_bytes > max(allowed_bytes, METADATA_BYTES):
        raise Failure(f"the server sent {sent_bytes:,} bytes, more than {allowed_bytes:,.0f}")
    if sent_bytes < at_least:
        raise Failure(f"only {sent_bytes:,} bytes were counted for a first read")


def _require_equal(subject: str, seen: object, expected: object) -> None:
    if seen != expected:
        raise Failure(f"{subject}: {seen!r} instead of {expected!r}")


CHECKS = (
    same_attributes,
    one_copy,
    changes_are_noticed,
    results_are_whole,
    lost_access,
    other_users,
    environments,
    mounts_work,
    mounts_harm_no_other_process,
    scans_spread_no_stale_name,
)
