"""Peers that answer and do not send, and downloads that wait for a pipeline."""

import pytest

from swarmcache.engine.logic.node import events as ev
from swarmcache.engine.logic.node.fetching import FILE_SERVER_WAIT_S
from swarmcache.engine.logic.node.preemption import SLICE_S
from swarmcache.engine.wire.control import Have, Missing, Peers
from tests.support.engine.daemon.node_bench import (
    CHUNK_BYTES,
    HIGHER,
    LOWER,
    Bench,
    have,
    of,
    sent,
    version,
)

STEP_S = 0.25
FILE, OTHER = version("file", 8), version("other", 8)


class Node(Bench):
    """A node that wants ``FILE``, which ``LOWER`` holds."""

    def __init__(self, **settings):
        super().__init__(**settings)
        self.ended = set()
        self.add(FILE, LOWER)

    def add(self, file, holder):
        self.begin(file, request=len(self.seen) + 1)
        self.offer(file, holder)

    def offer(self, file, holder):
        if holder.node in {node for node, _, _ in self.state.torrents.partners(self.now_s)}:
            self.from_tracker(Peers(file.version_id, [holder]))
        else:
            self.meet(holder, file)
        self.from_peer(holder, have(file, *range(8)))

    def outstanding(self, file):
        fetches = [each for each in of(ev.FetchChunk, self.seen) if id(each) not in self.ended]
        return [each for each in fetches if each.version_id == file.version_id]

    def end(self, fetch, outcome, *details):
        self.ended.add(id(fetch))
        return self.apply(outcome(fetch.version_id, fetch.chunk, fetch.address.node, *details))

    def refuse(self, file=FILE):
        for fetch in self.outstanding(file):
            self.end(fetch, ev.PeerRefused)

    def delay(self, holder=LOWER):
        return self.from_peer(holder, Have(FILE.version_id, [], b"", delayed=True))

    def spend(self, duration_s, *actions, step_s=STEP_S):
        for _ in range(round(duration_s / step_s)):
            for action in actions:
                action(self)
            self.wait_with_replies(self.now_s + step_s)

    def bypassed(self, file=FILE):
        """The peers whose chunks the tracker would lease to this node."""
        reports = [each for each in sent(Missing, self.seen) if each.version_id == file.version_id]
        reports = [each for each in reports if each.unreachable]
        return reports[-1].unreachable if reports and any(reports[-1].wanted) else []


def receive(file, holder):
    return lambda node: node.apply(ev.SpanProgressed(file.version_id, holder.node))


either_answer = pytest.mark.parametrize("answer", [Node.refuse, Node.delay])


@either_answer
def test_a_node_that_gets_only_answers_asks_for_a_lease_after_two_seconds(answer):
    node = Node()

    node.spend(2, answer)
    assert not node.bypassed()

    node.spend(0.5, answer)
    assert node.bypassed() == [LOWER.node]
    assert not of(ev.WarnUnreachable, node.seen)


@either_answer
@pytest.mark.slow
def test_answers_keep_the_client_waiting_for_ten_minutes(answer):
    node = Node()

    node.spend(FILE_SERVER_WAIT_S - 4, answer, step_s=4)
    assert not of(ev.AnswerOriginal, node.seen)

    node.spend(8, answer, step_s=4)
    (original,) = of(ev.AnswerOriginal, node.seen)
    assert original.reason.endswith("600 s: the peers that have the missing chunks are busy")


@either_answer
def test_a_busy_peer_that_falls_silent_is_a_stall(answer):
    node = Node()
    node.spend(8, answer)

    assert of(ev.AnswerOriginal, node.wait_with_replies(node.now_s + 5))


def test_a_node_that_the_holder_serves_another_file_just_waits():
    node = Node()
    node.add(OTHER, LOWER)

    node.spend(15, Node.refuse, receive(OTHER, LOWER))

    assert not node.bypassed()
    assert not of(ev.AnswerOriginal, node.seen)


@pytest.mark.parametrize("serving", [LOWER, HIGHER, None])
def test_all_busy_holders_are_bypassed_unless_one_of_them_serves_the_node(serving):
    node = Node()
    node.offer(FILE, HIGHER)
    actions = [Node.refuse]
    if serving:
        node.add(OTHER, serving)
        actions.append(receive(OTHER, serving))

    node.spend(12, *actions)

    assert set(node.bypassed()) == (set() if serving else {LOWER.node, HIGHER.node})


def test_a_download_from_other_peers_defers_the_lease_by_ten_seconds():
    node = Node()
    node.add(OTHER, HIGHER)

    node.spend(10, Node.refuse, receive(OTHER, HIGHER))
    assert not node.bypassed()

    node.spend(0.5, Node.refuse, receive(OTHER, HIGHER))
    assert node.bypassed() == [LOWER.node]


def test_a_node_in_a_crowd_gives_the_chunks_five_seconds_to_spread():
    node = Node()
    node.meet(HIGHER, FILE)

    node.spend(5, Node.refuse)
    assert not node.bypassed()

    node.spend(0.5, Node.refuse)
    assert node.bypassed() == [LOWER.node]


def test_a_refusal_now_and_then_is_no_reason_for_a_lease():
    node = Node()

    node.spend(15, Node.refuse, step_s=1.5)

    assert not node.bypassed()


def test_a_chunk_withdraws_the_request_for_a_lease():
    node = Node()
    node.spend(3, Node.refuse)

    node.end(node.outstanding(FILE)[0], ev.ChunkArrived)

    assert not node.bypassed()


def test_bytes_of_another_file_withdraw_the_request_for_a_lease():
    node = Node()
    node.spend(3, Node.refuse)

    node.add(OTHER, HIGHER)
    node.spend(0.5, Node.refuse, receive(OTHER, HIGHER))

    assert not node.bypassed()


def test_the_next_file_of_a_node_that_gets_nothing_does_not_wait_again():
    node = Node()
    node.spend(3, Node.refuse)

    node.add(OTHER, LOWER)
    node.refuse(OTHER)
    node.spend(STEP_S)

    assert node.bypassed(OTHER) == [LOWER.node]


def test_delayed_requests_are_kept_only_while_no_other_holder_is_ready():
    node = Node()
    assert of(ev.KeepWaiting, node.delay())

    node.offer(FILE, HIGHER)
    assert not of(ev.KeepWaiting, node.delay())
    node.spend(3, Node.delay)
    assert not node.bypassed()

    node.delay(HIGHER)
    assert of(ev.KeepWaiting, node.delay())


def test_a_delayed_request_that_times_out_causes_no_warning_about_firewalls():
    node = Node()
    node.spend(3, Node.delay)

    for fetch in node.outstanding(FILE):
        node.end(fetch, ev.PeerUnreachable, "no byte came")
    node.spend(1)

    assert node.bypassed() == [LOWER.node]
    assert not of(ev.WarnUnreachable, node.seen)


def test_waiting_for_a_pipeline_is_no_stall():
    node = Node(buffers_bytes_max=CHUNK_BYTES)
    node.add(OTHER, HIGHER)

    node.spend(30, receive(FILE, LOWER), step_s=2)

    assert not node.outstanding(OTHER)
    assert not of(ev.AnswerOriginal, node.seen)


def test_a_pipeline_goes_to_a_waiting_download_after_its_time_slice():
    node = Node(buffers_bytes_max=CHUNK_BYTES)
    node.add(OTHER, HIGHER)

    owners = []
    for _ in range(7):
        node.now_s += 0.6 * SLICE_S
        (fetch,) = node.outstanding(FILE) + node.outstanding(OTHER)
        node.end(fetch, ev.ChunkArrived)
        owners.append(fetch.address)

    assert owners == [LOWER, LOWER, LOWER, HIGHER, HIGHER, LOWER, LOWER]
