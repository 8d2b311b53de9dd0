"""``run`` with inputs that are URLs, which have no originals."""

import os

import pytest

from tests.support.run.jobs import pack, run

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("options", [[], ["--no-wait"]])
def test_the_job_gets_whole_copies_from_its_first_instant(bucket, tmp_path, options):
    pack(tmp_path)
    bucket.put("images.tar", (tmp_path / "images.tar").read_bytes())
    for key in ("set/a", "set/d/b", "models/one", "models/neighbour"):
        bucket.put(key, key.encode() + b"\n")
    inputs = ["--data=D=s3://data/set", "--data=M=s3://data/models/one"]
    inputs += ["--extract=X=s3://data/images.tar"]
    task = 'cat {D}/a "$D/d/b" {M}; ls "$(dirname {M})"; cat {X}/image'

    done = run(tmp_path, *options, *inputs, "--", "sh", "-ec", task, **bucket.environ())

    assert done.returncode == 0, done.stderr
    assert done.stdout.split() == ["set/a", "set/d/b", "models/one", "one", "pixels"]


@pytest.mark.parametrize(
    ("option", "starts"), [("--data=D=", False), ("--extract=D=", False), ("--prefetch=", True)]
)
def test_a_url_without_a_copy_stops_the_job_unless_it_is_a_prefetch(
    bucket, tmp_path, option, starts
):
    done = run(tmp_path, option + bucket.url("none"), "--", "echo", "started", **bucket.environ())

    assert (done.returncode == 0, "started\n" in done.stdout) == (starts, starts)
    assert "'s3://data/none': no such object or prefix" in done.stderr


def test_a_prefix_that_does_not_fit_starts_nothing(bucket, tmp_path):
    bucket.put("set/a", bytes(40 << 20))
    variables = bucket.environ() | {"SWARMCACHE_CACHE__MAX_USAGE": "32MiB"}

    done = run(tmp_path, "--no-wait", "--data=D=s3://data/set", "--", "echo", "x", **variables)

    assert (done.returncode, done.stdout) == (1, "")
    assert "max_usage" in done.stderr


def test_what_the_job_writes_into_the_copy_of_a_prefix_is_saved(bucket, tmp_path):
    bucket.put("set/a", b"old")
    task = "echo new >{D}/a; echo result >{D}/out"

    done = run(tmp_path, "--data=D=s3://data/set", "--", "sh", "-ec", task, **bucket.environ())

    assert done.returncode == 0, done.stderr
    saved = {each.name: each.read_text() for each in tmp_path.glob("swarmcache-saved-*/*/D/*")}
    assert saved == {"a": "new\n", "out": "result\n"}, os.listdir(tmp_path)


def test_an_object_has_nothing_of_other_jobs_beside_it(bucket, nodes, tmp_path):
    task = '[ -e {F}.fai ] || sed "s/^/index-of-/" {F} >{F}.fai; cat {F}.fai {F}.dict'
    words = ["--data=F=s3://data/ref.fa", "--prefetch=s3://data/ref.fa.dict", "--", "sh", "-ec"]
    bucket.put("ref.fa.dict", b"dict\n")

    printed = []
    for version in (b"v1\n", b"v2\n"):
        bucket.put("ref.fa", version)
        done = run(tmp_path, *words, task, socket=nodes[0].socket, **bucket.environ())
        assert done.returncode == 0, done.stderr
        printed += done.stdout.split()

    assert printed == ["index-of-v1", "dict", "index-of-v2", "dict"]
    saved = [each for each in tmp_path.glob("swarmcache-saved-*/**/*") if not each.is_dir()]
    assert sorted(each.read_text() for each in saved) == ["index-of-v1\n", "index-of-v2\n"]


def test_a_relative_path_in_a_setting_begins_at_the_working_directory(bucket, tmp_path):
    bucket.put("a", b"data")
    bucket.access_keys = {"of-the-file"}
    keys = "[default]\naws_access_key_id = of-the-file\naws_secret_access_key = made-up\n"
    (tmp_path / "keys").write_text(keys)
    variables = {name: value for name, value in bucket.environ().items() if "KEY" not in name}
    variables["AWS_SHARED_CREDENTIALS_FILE"] = "keys"

    done = run(tmp_path, "--data=F=s3://data/a", "--", "cat", "{F}", **variables)

    assert (done.returncode, done.stdout) == (0, "data"), done.stderr
