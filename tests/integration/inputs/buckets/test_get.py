"""``get`` of objects and prefixes, with real daemons."""

import asyncio
import io
import os
import signal
import subprocess
import sys
import tarfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from swarmcache import Client, aio
from swarmcache.errors import NotCached, ReasonCode, SourceUnreadable
from swarmcache.inputs.buckets.siblings import ObjectSiblings
from testbed.box import wait_until
from tests.support.inputs.buckets import FILES, MIB, content, store
from tests.support.inputs.mock_bucket import Pause, Refuse
from tests.support.local_daemons import COMMAND, LocalDaemons

pytestmark = pytest.mark.slow


def start_get(node, *words, **options):
    command = [*COMMAND, "get", f"--socket={node.socket}", *words]
    return subprocess.Popen(command, stdout=-1, stderr=-1, text=True, **options)


def finish(process):
    out, said = process.communicate(timeout=60)
    return process.returncode, out.splitlines(), said


@pytest.mark.smoke
def test_two_nodes_get_an_object_and_a_prefix_which_the_bucket_sends_once(bucket, nodes):
    store(bucket, "set/")
    store(bucket, "", {"model": (model := os.urandom(20 * MIB)), "set2/other": b"x", "set/d/": b""})

    def get(node):
        with Client(node.socket) as client:
            return client.get_many([bucket.url("set"), __file__, bucket.url("model")])

    for is_hit in (False, True):
        with ThreadPoolExecutor() as pool:
            for answers in pool.map(get, nodes):
                assert list(map(content, answers)) == [FILES, content(__file__), model]
                assert [answer.hit for answer in answers[::2]] == [is_hit] * 2
        assert bucket.bytes_sent() == len(model) + sum(map(len, FILES.values()))


@pytest.mark.parametrize("key", ["", "large", "d/small"])
def test_a_replacement_of_the_same_size_and_time_is_noticed(bucket, client, key):
    for files in (FILES, {name: data[::-1] for name, data in FILES.items()}):
        store(bucket, "set/", files)
        assert content(client.get(bucket.url("set/" + key))) == files.get(key, files)


def test_max_stale_spares_the_listing_but_no_check_of_an_object(bucket, client):
    urls = [bucket.url("set/"), bucket.url("model")]
    store(bucket, "", {"set/a": b"old", "model": b"old"})
    client.get_many(urls)
    store(bucket, "", {"set/a": b"new", "model": b"new"})

    assert list(map(content, client.get_many(urls, max_stale_s=60))) == [{"a": b"old"}, b"new"]


@pytest.mark.parametrize("key", ["", "large"])
def test_an_object_that_is_replaced_during_its_copy_arrives_in_one_version(bucket, client, key):
    old, new = os.urandom(12 * MIB), os.urandom(12 * MIB)
    bucket.put("set/large", old, modified_s=1000)

    def replace_after_the_first_get(request):
        if request.method == "GET" and not request.range.startswith("bytes=0-"):
            bucket.put("set/large", new, modified_s=1000)

    bucket.hook = replace_after_the_first_get
    assert content(client.get(bucket.url("set/" + key))) == (new if key else {"large": new})


def test_a_prefix_that_never_settles_fails_instead_of_linking_to_an_original(bucket, client):
    store(bucket, "set/", {"log": b"x", "fine": b"x"})

    def grow(request):
        if request.method == "GET" and request.key == "set/log":
            bucket.put("set/log", b"x" * len(bucket.requests))

    bucket.hook = grow
    with pytest.raises(NotCached, match="did not settle"):
        client.get(bucket.url("set"))
    assert sum(each.method == "LIST" for each in bucket.requests) < 10


@pytest.mark.parametrize("name", ["large", "d/small"])
def test_one_forbidden_key_fails_its_prefix_by_name(bucket, client, name):
    store(bucket, "set/")

    def forbid(request):
        if request.method == "GET" and request.key == f"set/{name}":
            return Refuse(403, "InvalidObjectState")
        return None

    bucket.hook = forbid
    with pytest.raises(SourceUnreadable, match=f"'set/{name}': .* 403 InvalidObjectState"):
        client.get(bucket.url("set"))


def test_a_key_that_is_no_file_name_fails_its_prefix(bucket, client):
    store(bucket, "set/", {"fine": b"x", "../../up": b"x"})

    with pytest.raises(SourceUnreadable, match=r"'set/\.\./\.\./up'"):
        client.get(bucket.url("set/"))


@pytest.mark.parametrize("key", ["big", "big/"])
def test_without_room_python_raises(bucket, client, key):
    bucket.put(key + "a" * key.endswith("/"), bytes(80 * MIB))

    with pytest.raises(NotCached, match="max_usage") as raised:
        client.get(bucket.url(key))
    assert (raised.value.reason_code, bucket.bytes_sent()) == (ReasonCode.NO_SPACE, 0)


def test_without_a_daemon_every_call_raises(bucket, tmp_path):
    store(bucket, "set/")
    client = Client(tmp_path / "no-daemon")
    calls = [client.get, client.hold, client.extract, lambda url: next(client.iter_files([url]))]

    for call in calls:
        with pytest.raises(NotCached, match="no-daemon"):
            call(bucket.url("set/large"))
    with pytest.raises(NotCached, match="no-daemon"):
        client.get(bucket.url("set"))


def test_a_timeout_raises_and_names_the_endpoint(bucket, client):
    bucket.put("first", b"loads botocore, which can take longer than the timeout")
    client.get(bucket.url("first"))
    bucket.hook = lambda _: Refuse(503, "SlowDown")
    waits = []

    with pytest.raises(NotCached, match=r"in time: waiting for s3://127.0.0.1:\d+ .*503"):
        client.get(bucket.url("a"), 2, lambda progress: waits.append(progress.waiting_for))
    assert "answered 503" in waits[0]
    with pytest.raises(NotCached, match="in time"):
        next(client.iter_files([bucket.url("a")], timeout_s=0))


def test_the_command_prints_the_other_paths_and_names_each_failure(bucket, nodes):
    bucket.put("a", b"a")
    urls = [bucket.url("missing"), bucket.url("a"), bucket.url("a//b"), "s3://host:9000/data/a"]

    code, paths, said = finish(start_get(nodes[0], *urls))

    assert (code, list(map(content, paths))) == (1, [b"a"])
    assert [line.rpartition("': ")[2] for line in said.splitlines()] == [
        "no such object or prefix",
        "its key cannot be the name of a file or directory",
        "expected s3://BUCKET/KEY; an endpoint belongs in AWS_ENDPOINT_URL",
    ]


def test_a_local_path_wins_but_a_stray_directory_does_not(bucket, client, tmp_path, monkeypatch):
    store(bucket, "", {"a": b"remote", "b": b"remote"})
    (tmp_path / "s3:/data").mkdir(parents=True)
    (tmp_path / "s3:/data/a").write_bytes(b"local")
    monkeypatch.chdir(tmp_path)

    first, second = client.get_many([bucket.url("a"), bucket.url("b")])

    assert (content(first), content(second)) == (b"local", b"remote")
    assert (first.reason.startswith("a local path has this name"), second.reason) == (True, "")


def test_rm_removes_the_copy_of_a_url(bucket, nodes, client):
    store(bucket, "", {"model": b"model", "set/a": b"a"})

    for url in (bucket.url("model"), bucket.url("set/")):
        copy = client.get(url)
        command = [*COMMAND, "rm", f"--socket={nodes[0].socket}", url]
        subprocess.run(command, check=True)
        assert not os.path.lexists(copy)


def test_an_archive_is_unpacked_once_for_each_version(bucket, client):
    for text in (b"first", b"other"):
        packed, member = io.BytesIO(), tarfile.TarInfo("f")
        member.size = len(text)
        with tarfile.open(fileobj=packed, mode="w") as tar:
            tar.addfile(member, io.BytesIO(text))
        bucket.put("a.tar", packed.getvalue(), modified_s=1000)

        answers = [client.extract(bucket.url("a.tar")) for _ in range(2)]
        assert [(content(each), each.hit) for each in answers] == [
            ({"f": text}, False),
            ({"f": text}, True),
        ]


def test_iter_files_checks_each_object_when_it_is_reached(bucket, client):
    store(bucket, "", {"0": b"zero", "1": b"one", "set/a": b"a"})
    files = client.iter_files(map(bucket.url, ["0", "1", "set", "missing"]))

    assert content(next(files)) == b"zero"
    bucket.put("1", b"new")
    assert [content(next(files)), content(next(files))] == [b"new", {"a": b"a"}]
    with pytest.raises(SourceUnreadable, match="no such object"):
        next(files)


def test_the_asyncio_client_gets_and_holds(bucket, nodes):
    store(bucket, "set/")

    async def use():
        large = bucket.url("set/large")
        async with aio.Client(nodes[0].socket) as client, client.hold(large, strict=True) as path:
            return content(path), content(await client.get(bucket.url("set/d")))

    assert asyncio.run(use()) == (FILES["large"], {"small": b"small", "e/empty": b""})


FORKING = """
import os, sys, swarmcache
client = swarmcache.Client(sys.argv[1])
print(open(client.get("s3://data/0")).read(), flush=True)
if child := os.fork():
    sys.exit(os.waitpid(child, 0)[1])
print(open(client.get("s3://data/1")).read(), open(client.get("s3://data/set") + "/a").read())
"""


def test_a_child_that_is_forked_after_a_read_reads_too_and_exits(bucket, nodes):
    store(bucket, "", {"0": b"zero", "1": b"one", "set/a": b"a"})
    command = [sys.executable, "-W", "ignore", "-c", FORKING, nodes[0].socket]

    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)

    assert (done.returncode, done.stdout, done.stderr) == (0, "zero\none a\n", "")


OWN_OBSTORE = """
import os, signal, sys, obstore.store, swarmcache
options = {"allow_http": True}
reads = {
    "theirs": lambda: obstore.store.S3Store("data", client_options=options).head("theirs"),
    "ours": lambda: swarmcache.Client(sys.argv[1]).get("s3://data/" + sys.argv[2]),
}
reads[sys.argv[2]]()
if child := os.fork():
    sys.exit(bool(os.waitpid(child, 0)[1]))
signal.alarm(30)
reads[sys.argv[3]]()
"""


@pytest.mark.parametrize("order", [("ours", "theirs"), ("theirs", "ours")])
def test_a_program_that_uses_obstore_itself_can_still_fork(bucket, nodes, order):
    store(bucket, "", dict.fromkeys(order, b"data"))

    done = subprocess.run([sys.executable, "-c", OWN_OBSTORE, nodes[0].socket, *order], check=False)

    assert done.returncode == 0


@pytest.mark.parametrize("end", [signal.SIGKILL, signal.SIGSTOP])
def test_another_client_takes_over_from_one_that_ends(bucket, nodes, client, end):
    bucket.put("model", model := os.urandom(8 * MIB))
    has_ended = threading.Event()
    bucket.hook = lambda request: Pause(has_ended) if request.method == "GET" else None

    with start_get(nodes[0], bucket.url("model")) as first:
        wait_until(lambda: bucket.requests[1:], 30, "a read")

        def end_the_first(_):
            first.send_signal(end)
            has_ended.set()

        try:
            assert content(client.get(bucket.url("model"), None, end_the_first)) == model
        finally:
            first.send_signal(signal.SIGCONT)
        assert finish(first)[0] == (0 if end == signal.SIGSTOP else -end)


def test_without_the_extra_a_url_fails_with_advice_and_a_file_imports_nothing(nodes):
    hide = "import sys; sys.modules['botocore'] = sys.modules['obstore'] = None\n"
    command = [sys.executable, "-c", hide + COMMAND[-1], "get", f"--socket={nodes[0].socket}"]

    done = subprocess.run([*command, "s3://data/a", __file__], capture_output=True, check=False)

    assert (done.returncode, len(done.stdout.splitlines())) == (1, 1)
    assert b"install swarmcache with its extra 's3'" in done.stderr


@pytest.mark.parametrize("first", [["g/"], ["g/ref", "g/index", "g/gone", "g/same"]])
def test_a_replaced_object_has_no_outdated_copy_beside_it(bucket, client, first):
    store(bucket, "g/", dict.fromkeys(["ref", "index", "gone", "same"], b"v1"))
    client.get_many(map(bucket.url, first))
    store(bucket, "g/", {"ref": b"v2", "index": b"v2"})
    bucket.delete("g/gone")

    copy = client.get(bucket.url("g/ref"))
    directory = Path(copy).parent

    assert copy.reason == "'gone' beside it is not in the bucket"
    assert content(directory) == {"ref": b"v2", "index": b"v2", "gone": b"v1", "same": b"v1"}
    assert content(client.get(bucket.url("g/"))) == {"ref": b"v2", "index": b"v2", "same": b"v1"}


@pytest.mark.parametrize(("method", "status"), [("HEAD", 403), ("HEAD", 503), ("GET", 403)])
def test_a_copy_beside_a_replaced_object_that_cannot_be_renewed_is_reported(
    bucket, nodes, client, method, status
):
    store(bucket, "f/", dict.fromkeys(["ref", "small", "index"], b"v1"))
    *_, index = client.get_many(bucket.url(f"f/{name}") for name in ("ref", "small", "index"))
    # If the other tests have filled the cache, it would be the first to give up its room.
    assert nodes[0].run("pin", os.fspath(index)).returncode == 0
    store(bucket, "f/", {"ref": b"v2", "small": b"v2", "index": bytes(MIB)})
    refusal = Refuse(status, "Refused")
    bucket.hook = lambda it: refusal if (it.method, it.key) == (method, "f/index") else None

    copy = client.get(bucket.url("f/ref"))

    assert content(Path(copy).parent) == {"ref": b"v2", "small": b"v2", "index": b"v1"}
    assert str(status) in copy.reason


def test_an_unchanged_copy_beside_a_replaced_object_costs_one_head(bucket, client):
    store(bucket, "u/", {"ref": b"v1", "same": bytes(9 * MIB)})
    client.get_many([bucket.url("u/ref"), bucket.url("u/same")])
    store(bucket, "u/", {"ref": b"v2"})
    bucket.requests.clear()

    copy = client.get(bucket.url("u/ref"))

    assert [each.method for each in bucket.requests if each.key == "u/same"] == ["HEAD"]
    assert not copy.reason


def test_a_jobs_file_beside_a_replaced_object_stays(bucket, client):
    store(bucket, "j/", {"ref": b"v1", "index": b"v1"})
    directory = Path(client.get(bucket.url("j/ref"))).parent
    (directory / "index").write_bytes(b"the job's")
    store(bucket, "j/", {"ref": b"v2"})

    client.get(bucket.url("j/ref"))

    assert content(directory) == {"ref": b"v2", "index": b"the job's"}


def test_a_jobs_index_beside_a_replaced_object_goes(bucket, client):
    store(bucket, "i/", {"ref": b"v1", "other": b"v1"})
    directory = Path(client.get(bucket.url("i/ref"))).parent
    client.get(bucket.url("i/other"))
    for name in ("ref.fai", "other.fai"):
        (directory / name).write_bytes(b"the job's")
    store(bucket, "i/", {"ref": b"v2", "other": b"v2"})

    copy = client.get(bucket.url("i/ref"))

    assert content(directory) == {"ref": b"v2", "other": b"v2"}
    assert set(copy.removed_indexes) == {b"ref.fai", b"other.fai"}
    assert "'ref.fai'" in copy.reason and "'other.fai'" in copy.reason


def test_many_files_of_a_job_hide_no_outdated_copy_beside_them(bucket, client):
    store(bucket, "o/", {"ref": b"v1", "index": b"v1"})
    directory = Path(client.get(bucket.url("o/ref"))).parent
    for number in range(40):
        (directory / f"result{number}").touch()
    client.get(bucket.url("o/index"))
    store(bucket, "o/", {"ref": b"v2", "index": b"v2"})

    client.get(bucket.url("o/ref"))

    assert (directory / "index").read_bytes() == b"v2"


def test_a_jobs_edit_beside_a_replaced_object_stays(bucket, client):
    store(bucket, "e/", {"ref": b"v1", "index": b"v1"})
    directory = Path(client.get(bucket.url("e/")))
    subprocess.run(["sed", "-i", "s/v1/edited/", directory / "index"], check=True)
    store(bucket, "e/", {"ref": b"v2"})

    copy = client.get(bucket.url("e/ref"))

    assert content(directory) == {"ref": b"v2", "index": b"edited"}
    assert copy.reason == "'index' beside it is newer than its object"


@pytest.mark.parametrize(
    ("names", "renewed"),
    [
        (["config"], {"config", "index"}),
        (["weights"], {"config", "index", "weights", "shard"}),
        (["config", "weights", "shard"], {"config", "index", "weights", "shard"}),
    ],
)
def test_a_replaced_object_waits_for_no_larger_copy_beside_it(bucket, client, names, renewed):
    prefix = f"{'-'.join(names)}/"
    sizes = {"config": 1, "index": MIB, "shard": 8 * MIB, "weights": 10 * MIB}
    store(bucket, prefix, {name: b"1" * size for name, size in sizes.items()})
    client.get(bucket.url(prefix))
    store(bucket, prefix, {name: b"2" * size for name, size in sizes.items()})

    copy, *_ = client.get_many(bucket.url(prefix + name) for name in names)

    found = content(Path(copy).parent)
    assert {name for name in sizes if found[name].startswith(b"2")} == renewed
    assert ("'shard' beside it is outdated" in copy.reason) == ("shard" not in renewed)


def test_a_replaced_object_renews_only_some_of_many_copies_beside_it(bucket, client):
    names = [str(number) for number in range(100)]
    store(bucket, "m/", dict.fromkeys(names, b"v1"))
    client.get(bucket.url("m/"))
    store(bucket, "m/", dict.fromkeys(names, b"v2"))
    bucket.requests.clear()

    copy = client.get(bucket.url("m/0"))

    methods = [each.method for each in bucket.requests if each.key != "m/0"]
    assert (methods.count("HEAD"), methods.count("GET")) == (64, 32)
    assert "beside it is outdated" in copy.reason


def test_an_outdated_copy_in_the_sample_beside_a_first_copy_has_all_checked(bucket, client):
    names = [str(number) for number in range(40)]
    store(bucket, "s/", dict.fromkeys(names, b"v1"))
    client.get(bucket.url("s/"))
    store(bucket, "s/", dict.fromkeys(names, b"v2"))
    bucket.put("s/new", bytes(12 * MIB), modified_s=time.time())

    copy = client.get(bucket.url("s/new"))

    assert {Path(copy).with_name(name).read_bytes() for name in names} == {b"v2"}


def test_after_the_timeout_no_copy_beside_an_object_is_checked(bucket, client):
    store(bucket, "t/", {"ref": b"v1", "index": b"v1"})
    client.get(bucket.url("t/"))
    store(bucket, "t/", {"ref": b"v2"})
    copy = client.get(bucket.url("t/ref"))
    bucket.requests.clear()

    ObjectSiblings(client.connections, copy, set(), time.monotonic(), requested=()).check()

    assert copy.reason == "cannot check the copies beside it: the timeout has passed"
    assert not bucket.requests


def test_a_held_copy_beside_a_replaced_object_is_renewed(bucket, client):
    store(bucket, "h/", {"ref": b"v1", "index": b"v1"})
    client.get(bucket.url("h/ref"))

    with client.hold(bucket.url("h/index")):
        store(bucket, "h/", {"ref": b"v2", "index": b"v2"})
        directory = Path(client.get(bucket.url("h/ref"))).parent

    assert content(directory) == {"ref": b"v2", "index": b"v2"}


def test_cp_to_a_url_says_what_works(bucket, tmp_path):
    (tmp_path / "file").touch()
    command = [*COMMAND, "cp", "file", bucket.url("file")]

    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)

    assert (done.returncode, bucket.requests) == (4, [])
    assert "writes only to file systems" in done.stderr


def test_a_hit_asks_for_no_empty_object(bucket, client):
    store(bucket, "labels/", {f"{number}.txt": b"" for number in range(5)})
    client.get(bucket.url("labels/"))
    bucket.requests.clear()

    client.get(bucket.url("labels/"))

    assert {request.method for request in bucket.requests} == {"LIST"}


def test_the_keys_of_another_project_leave_a_copy_alone(bucket, client, monkeypatch):
    bucket.put("set/a", b"first project")
    first = client.get(bucket.url("set"))
    bucket.put("set/a", b"second project")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "another")

    second = client.get(bucket.url("set"))

    assert (content(first), content(second)) == ({"a": b"first project"}, {"a": b"second project"})


def test_a_pattern_that_selects_nothing_is_named_on_each_node(bucket, nodes):
    store(bucket, "set/")

    for node in nodes:
        code, (path,), said = finish(start_get(node, bucket.url("set?include=d/&include=lrage")))

        assert (code, len(content(path))) == (0, 2)
        assert said.endswith(": no object matches 'include=lrage'\n")


@pytest.mark.parametrize("key", ["set/large", "set?include=large", "set/d"])
def test_an_outage_ends_a_request_that_outlasts_its_leases(bucket, tmp_path, key):
    store(bucket, "set/")
    bucket.hook = lambda request: Refuse(503, "SlowDown") if request.method == "GET" else None
    short_leases = "from swarmcache.engine.logic.node import leases; leases.HUNG_S = 0.5\n"
    short_outage = "from swarmcache.inputs.buckets import bucket; bucket.OUTAGE_MAX_S = 4\n"
    with LocalDaemons(tmp_path) as local:
        local.start_tracker()
        node = local.start_daemon(command=[*COMMAND[:2], short_leases + COMMAND[2]])
        command = [*COMMAND[:2], short_outage + COMMAND[2], "get", f"--socket={node.socket}"]

        done = subprocess.run(
            [*command, bucket.url(key)], capture_output=True, timeout=60, check=False
        )

    assert done.returncode == 1
    assert b"is down for 4 s: the endpoint answered 503" in done.stderr
