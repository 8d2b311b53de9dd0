"""The copies of one ``cp`` share a slot of their file server, from a real tracker."""

import tempfile
from contextlib import closing

import pytest

from swarmcache.engine.client.daemon_client import BaseClient
from swarmcache.engine.client.slot import HeldSlot
from swarmcache.writeback.session import Run
from tests.support.local_daemons import LocalDaemons

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with LocalDaemons(tmp_path_factory.mktemp("daemons")) as local:
        local.start_tracker()
        yield local.start_daemon()


@pytest.fixture
def run(node):
    with (
        BaseClient(bytes(node.socket)) as client,
        closing(Run(client, None, register=False)) as run,
    ):
        yield run


@pytest.fixture
def released(monkeypatch):
    slots, close = [], HeldSlot.close
    monkeypatch.setattr(HeldSlot, "close", lambda slot: slots.append(slot) or close(slot))
    return slots


def use_slot(run, directory):
    with run.slot(directory) as slot:
        slot.wait(lambda: None)
        assert slot.reason == ""
    return slot


def test_a_slot_serves_only_the_device_that_it_was_granted_for(run, released, tmp_path):
    (tmp_path / "beside").mkdir()
    first = use_slot(run, bytes(tmp_path))
    assert use_slot(run, bytes(tmp_path / "beside")) is first

    with tempfile.TemporaryDirectory(dir=b"/dev/shm") as elsewhere:
        assert use_slot(run, elsewhere) is not first

    assert released == [first]


def test_a_copy_to_another_device_waits_for_the_slot_and_can_be_cancelled(
    run, released, tmp_path, monkeypatch
):
    waits = []

    def cancel_after_a_wait():
        if waits:
            raise InterruptedError

    monkeypatch.setattr(run._slot_unused, "wait", waits.append)
    monkeypatch.setattr("swarmcache.writeback.session.check_cancelled", cancel_after_a_wait)

    with run.slot(bytes(tmp_path)), pytest.raises(InterruptedError):
        use_slot(run, b"/dev/shm")

    assert released == []


def test_a_slot_is_released_only_after_its_last_copy(run, released, tmp_path):
    with run.slot(bytes(tmp_path)) as slot:
        run.release_slot()
        assert use_slot(run, bytes(tmp_path)) is slot
        run.release_slot()
        assert released == []

    run.release_slot()

    assert released == [slot]


def test_a_slot_that_has_failed_is_not_used_again(run, tmp_path):
    failed = use_slot(run, bytes(tmp_path))
    failed.reason = "the tracker is gone"

    assert use_slot(run, bytes(tmp_path)) is not failed
