"""What is special to NFS: ways to export and mount it. ``tests/file_systems`` has ordinary use."""

import pytest

from swarmcache.run.logic.mounts import BUDGET
from tests.support.nfs import MARKS
from tests.support.patient_command import PATIENT

pytestmark = MARKS


def test_doctor_finds_nothing_wrong(nfs_cluster):
    assert "nothing is wrong" in nfs_cluster.run("on n1 swarmcache doctor")


@pytest.mark.parametrize("mounted", ["by address", "in part"])
def test_a_directory_is_shared_with_a_node_that_mounts_the_export_in_another_way(nfs, mounted):
    source, point = "10.9.0.1:/export", nfs.mount_point
    if mounted == "in part":
        source, point = f"nfs01:{nfs.server.directory}", nfs.directory
    show = 'cat "$(swarmcache get --strict directory)"/* | md5sum'
    nfs.server.run("mkdir directory; head -c 100000 /dev/urandom | split -b 40000 - directory/")
    expected = nfs.server.run("cat directory/* | md5sum")
    assert nfs.n1.run(show) == expected
    before = nfs.served_bytes()
    try:
        mount = f"mount --mkdir -t nfs -o vers={nfs.version},nolock {source} {point}"
        nfs.n2.run(f"umount --lazy {nfs.mount_point}; {mount}", user="root")

        assert nfs.n2.run(show) == expected
        assert nfs.served_bytes() == before
    finally:
        nfs.guest.run(f"on n2 umount --lazy {point}; mount_export n2")


@pytest.fixture
def subtree_check(nfs):
    """With this option, a server refuses squashed root the attributes of private files."""
    nfs.guest.run("export_with subtree_check; mount_export n1; mount_export n2")
    yield
    nfs.guest.run("export_with no_subtree_check; mount_export n1; mount_export n2")


def test_private_files_are_cached_and_written_with_subtree_check(nfs, subtree_check):
    nfs.server.run(
        "mkdir -p a/data; head -c 2000000 /dev/urandom | tee a/file a/other >a/data/large"
    )
    nfs.server.run("echo small >a/data/small; chown -R ann: a")

    nfs.n1.run("""
        swarmcache get --strict a/file a/other a/data >/var/tmp/copies
        { read -r file; read -r other; read -r data; } </var/tmp/copies
        cmp a/file "$file"; cmp a/other "$other"; diff -r a/data "$data"
        head -c 2000000 /dev/urandom >/var/tmp/result; swarmcache cp /var/tmp/result a/result
    """)
    before = nfs.served_bytes()

    nfs.n2.run("swarmcache get --strict a/file a/result")
    assert nfs.served_bytes() == before


@pytest.mark.parametrize("nfs", ["4.2"], indirect=True)
def test_a_job_in_a_mount_namespace_gets_copies_and_slots_where_root_is_squashed(nfs):
    """The job enters the project through a supplementary group, and the daemon cannot."""
    nfs.server.run("""mkdir data; head -c 900000 /dev/urandom | split -b 300000 - data/
        chmod -R a+rX data; chown 6001:7000 .; chmod 770 .""")
    script = f"""cd {nfs.directory}
        swarmcache get --strict data/aa data; swarmcache locate data/*
        swarmcache cp data/aa result; cmp data/aa result"""
    as_member = "unshare --mount setpriv --reuid=6002 --regid=6002 --groups=7000"

    job = nfs.n1.start(f"! ls {nfs.directory} || exit 9; {as_member} bash -ec '{script}'", "root")

    file, directory, *located = job.output().splitlines()
    assert all(copy.startswith("/var/cache/swarmcache/") for copy in (file, directory))
    assert len(located) == 3
    assert "without a slot" not in job.stderr


OWN_DAEMON = """
    export SWARMCACHE_CONFIG=/dev/null SWARMCACHE_SOCKET=$(mktemp -d)/socket
    export SWARMCACHE_CACHE__DIR={cache}
    log=$(mktemp)
    swarmcache daemon --listen 127.0.0.1:0 2>$log &
    until [[ $(<$log) == *'ready on'* ]]; do kill -0 $!; pause 0.5; done
    {script}
    kill $!
    wait $! || {{ cat $log >&2; exit 1; }}
    cat $log >&2
"""


@pytest.mark.parametrize("nfs", ["4.2"], indirect=True)
def test_the_daemon_and_doctor_report_a_cache_on_nfs(nfs):
    script = OWN_DAEMON.format(cache="$PWD/cache", script="swarmcache doctor || echo exit $?")

    job = nfs.n1.start(script)

    warning = "is on a network file system (nfs4)"
    assert warning in " ".join(job.output().split())
    assert job.stdout.endswith("exit 1\n")
    assert warning in job.stderr


def test_a_daemon_with_its_cache_on_an_overlay_over_tmpfs_serves_and_stops_cleanly(nfs_cluster):
    """The guest's root is such an overlay, like that of a diskless node."""
    get = 'echo content >/local/file; cat "$(swarmcache get --strict /local/file)"'

    assert nfs_cluster.run(OWN_DAEMON.format(cache="/srv/cache", script=get)) == "content"


@pytest.mark.parametrize("nfs", ["4.2"], indirect=True)
def test_an_automount_with_mounted_copies_outlasts_an_idle_one(nfs):
    nfs.n1.run("mkdir used idle; echo rows | tee used/file idle/file; chmod -R a+rX .")
    nfs.server.run(
        """modprobe autofs4; echo '/auto /etc/auto.test --timeout 2' >/etc/auto.master
        echo "* -fstype=nfs,vers=4.2 nfs01:$PWD/&" >/etc/auto.test; mkdir /auto"""
    )
    nfs.n1.run("mount --make-rshared /; automount -p /tmp/automount.pid", user="root")
    script = """cat /auto/idle/file; while grep -q /auto/idle /proc/mounts; do sleep 1; done
    sleep 3; grep -c /auto/used/file /proc/mounts"""

    seen = nfs.n1.run(f"swarmcache run --start-timeout 240 --mount /auto/used sh -c '{script}'")

    nfs.guest.run("kill $(</tmp/automount.pid)")
    assert seen.split() == ["rows", "1"]


def test_users_share_a_prefetched_directory_except_what_an_acl_denies_them(nfs):
    nfs.server.run("""
        umask 022; chmod 755 .; mkdir data
        head -c 100000 /dev/urandom | split -b 40000 - data/
        echo secret >data/secret; setfacl -m u:bob:- data/secret
    """)
    data = f"{nfs.directory}/data"
    nfs.n1.run(f"swarmcache prefetch --all {data}", user="root")
    before = nfs.served_bytes()
    links = f'cd "$(swarmcache get --strict {data})"; echo $(stat -c %h aa secret); cat secret'

    of_ann = nfs.n2.run(links)
    assert (of_ann, nfs.served_bytes()) == ("2 2\nsecret", before)

    of_bob = nfs.n2.start(links, user="bob").wait()
    assert of_bob.stdout.strip() == "3 1"
    assert "Permission denied" in of_bob.stderr


def test_a_whole_mount_lists_as_nfs_does_and_outlasts_another_jobs_clean_up(nfs):
    nfs.server.run(
        f"""mkdir -p set/few; for n in $(seq {BUDGET + 1}); do echo $n >set/$n; done
        for n in c a d b; do echo $n >set/few/$n; done; chown -R ann: set"""
    )
    here = f"{nfs.directory}/set"
    task = 'rm -r "$1"; stat -f -c %T "$0"; cat "$0/7"; find "$0"'
    script = f"""copy=$(swarmcache get --strict set)
    {PATIENT} run --start-timeout 240 --mount {here} sh -ec '{task}' {here} "$copy" """

    job = nfs.n1.start(script)

    assert job.output(600) == "overlayfs\n7\n" + nfs.n2.run(f"find {here}")
    assert "opened about 1 of 3,005 files" in job.stderr and "sort your" not in job.stderr


def test_a_teams_mounted_files_are_staged_and_overwritten_and_keep_their_group(nfs):
    nfs.server.run("""
        groupadd -f team; usermod -aG team ann; mkdir calc
        for name in cp mv rsync unchanged; do echo old >calc/$name; done
        chown -R ann:team calc; chmod 750 calc; chmod 640 calc/*
    """)
    script = """calc=$PWD/calc; cd "$(mktemp -d)"; rsync -a $calc/ .
        echo new | tee -a cp mv >>rsync; cp -p cp $calc; mv mv $calc; rsync -a ./ $calc
        ls -l >&2; grep -c $calc/ /proc/mounts"""

    mounts = nfs.n1.run(f"swarmcache run --start-timeout 240 --mount calc bash -ec '{script}'")

    print(nfs.server.run("ls -l calc"))
    assert mounts == "1"
    assert nfs.server.run("cat calc/*").split() == ["old", "new"] * 3 + ["old"]
    assert set(nfs.server.run("stat -c %G:%a calc calc/*").split()) == {"team:750", "team:640"}
