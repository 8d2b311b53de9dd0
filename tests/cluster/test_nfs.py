"""Ordinary use on the kernel's NFS server and clients, with root squash and default caching."""

from tests.support.nfs import MARKS

pytestmark = MARKS

CONTENT = """
    { read -r file; read -r directory; } < <(swarmcache get --strict file directory)
    unpacked=$(swarmcache get --extract archive.tar)
    cat "$file" "$directory"/{large,small} "$unpacked/directory/small" | md5sum
"""


def test_each_byte_leaves_the_server_once(nfs):
    nfs.n1.run("""
        umask 077; mkdir directory; echo small >directory/small; tar cf archive.tar directory
        head -c 3000001 /dev/urandom | tee file >directory/large
    """)
    expected = nfs.server.run("cat file directory/{large,small,small} | md5sum")
    assert nfs.n1.run(CONTENT) == expected
    before = nfs.served_bytes()

    assert nfs.n2.run(CONTENT) == expected
    assert nfs.served_bytes() == before


def test_a_result_of_cp_comes_from_its_writer(nfs):
    nfs.n1.run("head -c 2000000 /dev/urandom >/var/tmp/result; swarmcache cp /var/tmp/result .")
    expected = nfs.server.run("cmp result /local/n1/tmp/result; md5sum <result")
    before = nfs.served_bytes()

    assert nfs.n2.run('md5sum <"$(swarmcache get --strict result)"') == expected
    assert nfs.served_bytes() == before


def test_changes_by_another_client_are_noticed_at_once(nfs):
    show = """
        { read -r file; read -r directory; } < <(swarmcache get --strict file directory)
        echo $(cat "$file"; ls "$directory")
    """
    nfs.n2.run("mkdir directory; echo old | tee file directory/{kept,removed}")
    assert nfs.n1.run(show) == "old kept removed"

    nfs.n2.run("echo new | tee file directory/added; rm directory/removed")

    assert nfs.n1.run(show) == "new added kept"


def test_an_environment_runs_from_the_cache(nfs):
    prefix = nfs.n1.run("""
        /usr/bin/python3 -m venv --without-pip venv
        "$(swarmcache env --strict venv)/bin/python" -c 'import sys; print(sys.prefix)'
    """)

    assert prefix.startswith("/var/cache/swarmcache/ann/")


def test_another_user_does_not_get_a_private_file(nfs):
    nfs.n1.run("echo private >file; swarmcache get --strict file")

    job = nfs.n1.start(f"swarmcache get {nfs.directory}/file", user="bob").wait()

    assert job.returncode == 1
    assert "Permission denied" in job.stderr
    assert "/var/cache" not in job.stdout


def test_doctor_finds_nothing_wrong(nfs_cluster):
    assert "nothing is wrong" in nfs_cluster.run("on n1 swarmcache doctor")
