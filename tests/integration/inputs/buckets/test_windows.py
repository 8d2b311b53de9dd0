"""How many requests real nodes have in flight at a bucket."""

import subprocess
import sys
import threading
from pathlib import Path

import pytest

from swarmcache.directories.logic.scan_limits import THREADS_REMOTE
from swarmcache.engine.client.files.exchanges import FEW_FILES
from tests.support.inputs.mock_bucket import Refuse
from tests.support.local_daemons import COMMAND, PATIENCE_S, LocalDaemons

pytestmark = pytest.mark.slow

# The command as it is installed, on a machine with ample memory and without other limits.
PROGRAM = [
    sys.executable,
    "-c",
    "from swarmcache.inputs.buckets import relays; relays.affordable_requests = lambda: 48\n"
    "from swarmcache.engine.daemon.sources import reader\n"
    "reader.memory_limit_bytes = lambda: 64 << 30\n"
    + COMMAND[-1].replace("import main; sys.exit(main())", "import run; run()"),
]
OBJECTS = {f"set/{number:04}": b"%04d" % number * 2000 for number in range(1500)}
CROWD_WAIT_S = 0.1


class InFlight:
    """The hook of a bucket that notes its peak of GETs. Each waits briefly for more than ``usual``.

    A busy machine only lowers the peak. To show that it exceeds ``usual``, pass a long ``wait_s``.
    """

    def __init__(self, usual, wait_s, after=0):
        self.peak = 0
        self._usual, self._wait_s, self._after = usual, wait_s, after
        self._now = self._count = 0
        self._changed = threading.Condition()

    def __call__(self, request):
        if request.method != "GET":
            return
        with self._changed:
            self._now, self._count = self._now + 1, self._count + 1
            self.peak = max(self.peak, self._now)
            self._changed.notify_all()
            if self._count > self._after:
                self._changed.wait_for(lambda: self.peak > self._usual, self._wait_s)
            self._now -= 1


@pytest.fixture
def local(tmp_path):
    with LocalDaemons(tmp_path) as local:
        local.start_tracker()
        yield local


def get(bucket, node, key):
    command = [*PROGRAM, "get", f"--socket={node.socket}", bucket.url(key)]
    done = subprocess.run(
        command, env=bucket.environ(), capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return Path(done.stdout.strip())


def store(bucket):
    for key, content in OBJECTS.items():
        bucket.put(key, content, modified_s=1000)


def content(copy):
    return {f"set/{file.name}": file.read_bytes() for file in copy.iterdir()}


def test_a_lone_node_has_more_small_objects_in_flight(bucket, local):
    store(bucket)
    node = local.start_daemon(command=PROGRAM)
    bucket.hook = in_flight = InFlight(THREADS_REMOTE, PATIENCE_S / 10, after=len(OBJECTS) // 3)

    assert content(get(bucket, node, "set/")) == OBJECTS
    assert THREADS_REMOTE < in_flight.peak <= 4 * THREADS_REMOTE


def has_three_batches_at_once(bucket, node, wait_s):
    for number in range(3 * FEW_FILES):
        bucket.put(f"set/{number:04}", bytes([number]) * ((1 << 20) + 1), modified_s=1000)
    batches, has_three = set(), threading.Event()

    def await_three_batches(request):
        if request.method == "GET" and request.key:
            batches.add(int(request.key[-4:]) // FEW_FILES)
            if len(batches) == 3:
                has_three.set()
            waits.append(has_three.wait(wait_s))
            has_three.set()  # so that there is one wait at most

    bucket.hook, waits = await_three_batches, []

    assert len(content(get(bucket, node, "set/"))) == 3 * FEW_FILES
    return all(waits)


def test_a_lone_node_has_more_than_two_batches_of_objects_in_flight(bucket, local):
    assert has_three_batches_at_once(bucket, local.start_daemon(command=PROGRAM), PATIENCE_S / 4)


@pytest.mark.parametrize("limit", ["memory", "streams"])
def test_a_daemon_without_further_requests_gets_no_third_batch(bucket, local, limit):
    if limit == "memory":
        node = local.start_daemon(command=[each.replace("64 << 30", "2 << 30") for each in PROGRAM])
    else:
        settings = "[file_servers.default]\nstreams_max = 32"
        node = local.start_daemon(settings=settings, command=PROGRAM)

    assert not has_three_batches_at_once(bucket, node, PATIENCE_S / 15)


def test_a_site_that_has_set_its_streams_gets_no_further_requests(bucket, local):
    store(bucket)
    node = local.start_daemon(settings="[file_servers.default]\nstreams_max = 32", command=PROGRAM)
    bucket.hook = in_flight = InFlight(THREADS_REMOTE, CROWD_WAIT_S)

    assert content(get(bucket, node, "set/")) == OBJECTS
    assert in_flight.peak <= THREADS_REMOTE


def test_one_slot_has_no_further_small_objects_in_flight(bucket, tmp_path):
    store(bucket)
    bucket.hook = in_flight = InFlight(THREADS_REMOTE, CROWD_WAIT_S)

    with LocalDaemons(tmp_path) as local:
        local.start_tracker("[file_servers.default]\nslots_max = 1")
        assert content(get(bucket, local.start_daemon(command=PROGRAM), "set/")) == OBJECTS

    assert in_flight.peak <= THREADS_REMOTE


def test_a_bucket_that_throttles_costs_only_time(bucket, local):
    store(bucket)
    bucket.put("large", bytes(100 << 20), modified_s=1000)
    node = local.start_daemon(command=PROGRAM)
    admitted, gate = threading.Semaphore(4), InFlight(len(OBJECTS), 0.002)
    has_refused = threading.Event()

    def throttle(request):
        if not admitted.acquire(blocking=False):
            has_refused.set()
            return Refuse(503, "SlowDown")
        if request.method == "GET":  # a busy machine takes long to send a fifth request
            has_refused.wait(PATIENCE_S / 10)
        gate(request)
        return admitted.release()

    bucket.hook = throttle

    assert content(get(bucket, node, "set/")) == OBJECTS
    assert get(bucket, node, "large").stat().st_size == 100 << 20
    assert any(request.status == 503 for request in bucket.requests)
