"""Long spans in the node's state machine: when they are requested, repeated and cut."""

import pytest

from swarmcache.chunks import FileVersion, range_mask
from swarmcache.engine.logic.node import events as ev
from swarmcache.engine.logic.node.preemption import SpanCuts
from swarmcache.engine.logic.node.torrenting.pickers import HEDGE_MIN_S
from swarmcache.engine.logic.node.torrenting.pipelines import BUFFERS_MAX_BYTES
from swarmcache.engine.logic.node.torrenting.spans import LONG_SPAN_PLANNED_S, SPAN_MAX_S
from swarmcache.engine.wire.control import Have, Joined, Peers
from tests.support.engine.daemon.node_bench import HIGHER, LOWER, Bench, digest, of

MIB = 1 << 20
CHUNK_BYTES = 4 * MIB
FAST_BYTES_PER_S = 10e9
INSTANT_S = 0.001
BIG, OTHER, SHARD, SMALL = (
    FileVersion(b"/nfs/%d" % chunks, chunks * CHUNK_BYTES, 7) for chunks in (1024, 512, 16, 1)
)


class Node(Bench):
    """A node to which ``LOWER`` has just delivered a file very fast."""

    def __init__(self):
        super().__init__(buffers_bytes_max=BUFFERS_MAX_BYTES)
        self.flying = []
        earlier = FileVersion(b"/nfs/earlier", 64 * CHUNK_BYTES, 7)
        self.get(earlier)
        while self.flying:
            self.deliver(self.flying[0])
        self.apply(ev.FilePublished(earlier.version_id))
        self.seen.clear()

    def apply(self, *events):
        effects = super().apply(*events)
        if fetches := of(ev.FetchChunk, effects):
            self.flying += fetches
        return effects

    def get(self, file):
        """Request a file that ``LOWER`` holds; its size names the request. Returns the fetches."""
        version_id = file.version_id
        self.apply(ev.FileWanted(file.size_bytes, file, "nfs", "ada", CHUNK_BYTES))
        self.apply(ev.SpaceReserved(version_id, CHUNK_BYTES), ev.ChunksRecovered(version_id, {}))
        self.from_tracker(Joined(version_id, CHUNK_BYTES))
        return self.offer(file, LOWER)

    def offer(self, file, holder):
        if holder.node in {node for node, _, _ in self.state.torrents.partners(self.now_s)}:
            self.from_tracker(Peers(file.version_id, [holder]))
        else:
            self.meet(holder, file)

        chunks = list(range(file.size_bytes // CHUNK_BYTES))
        digests = b"".join(map(digest, chunks))
        have = Have(file.version_id, chunks, digests, False, CHUNK_BYTES)
        return of(ev.FetchChunk, self.from_peer(holder, have))

    def end(self, fetch, outcome, *details):
        self.flying.remove(fetch)
        return self.apply(outcome(fetch.version_id, fetch.chunk, fetch.address.node, *details))

    def deliver(self, fetch, turnaround_s=0.0):
        receive_s = fetch.length_bytes / FAST_BYTES_PER_S
        self.wait(receive_s)
        return self.end(fetch, ev.ChunkArrived, False, turnaround_s, receive_s)

    def report_late(self, fetch):
        return self.apply(ev.SpanLate(fetch.version_id, fetch.chunk, fetch.address.node))

    def end_cut(self, fetch, count):
        return self.end(fetch, ev.SpanCut, count, count * CHUNK_BYTES)

    def wait(self, duration_s):
        return self.wait_with_replies(self.now_s + duration_s)

    def download(self, file):
        return self.state.fetching(file.version_id).download


def cuts_for(fetches):
    return [ev.CutPipeline(each.version_id, each.address, each.pipeline) for each in fetches]


def are_long(fetches):
    return [each.is_long for each in fetches]


@pytest.fixture
def node():
    return Node()


def test_a_long_span_is_cut_once_when_it_has_taken_too_long(node):
    fetches = node.get(BIG)
    assert are_long(fetches) == [True] * 4

    assert not of(ev.CutPipeline, node.wait(SPAN_MAX_S - INSTANT_S))
    assert of(ev.CutPipeline, node.wait(2 * INSTANT_S)) == cuts_for(fetches)
    assert not of(ev.CutPipeline, node.wait(2 * SPAN_MAX_S))


def test_each_pipeline_is_cut_at_its_own_time(node):
    first, second, *_ = node.get(BIG)
    cuts = SpanCuts(flights=None)
    cuts.request_began(first, 1.0)
    cuts.request_began(second, 0.0)

    assert cuts.take_late(SPAN_MAX_S, lambda _: False) == cuts_for([second])


def test_all_late_pipelines_are_cut_at_once(node):
    fetches = node.get(BIG)
    cuts = SpanCuts(flights=None)
    for fetch in fetches:
        cuts.request_began(fetch, 0.0)

    assert cuts.take_late(SPAN_MAX_S, lambda _: False) == cuts_for(fetches)


def test_a_short_span_is_never_cut(node):
    assert are_long(node.get(SMALL)) == [False]

    node.wait(2 * SPAN_MAX_S)
    node.apply(ev.RequestCancelled(SMALL.size_bytes, "ada"))

    assert not of(ev.CutPipeline, node.seen)


def test_the_time_of_a_pipelined_span_starts_when_it_is_first_in_line(node):
    node.deliver(node.get(BIG)[0], turnaround_s=0.02)
    first, *later = [each for each in node.flying if each.pipeline == 0]
    assert any(are_long(later))

    node.wait(1)
    node.deliver(first)

    (cut,) = cuts_for([first])
    assert cut not in node.wait(SPAN_MAX_S - INSTANT_S)
    assert cut in node.wait(2 * INSTANT_S)


def test_a_pipeline_that_is_cut_gets_no_further_request(node):
    node.deliver(node.get(BIG)[0], turnaround_s=0.02)
    node.apply(ev.RequestCancelled(BIG.size_bytes, "ada"))
    node.apply(ev.FileWanted(BIG.size_bytes, BIG, "nfs", "ada", CHUNK_BYTES))
    *earlier, _ = [each for each in node.flying if each.pipeline == 0]

    effects = [effect for fetch in earlier for effect in node.deliver(fetch, turnaround_s=0.02)]

    assert earlier
    assert 0 not in [each.pipeline for each in of(ev.FetchChunk, effects)]


@pytest.mark.parametrize(
    "ending",
    [ev.RequestCancelled(BIG.size_bytes, "ada"), ev.RequestGone(BIG.size_bytes, cancel=True)],
)
def test_the_long_spans_of_a_download_are_cut_when_it_is_given_up(node, ending):
    fetches = node.get(BIG)
    assert are_long(node.get(SHARD)) == [True]

    assert of(ev.CutPipeline, node.apply(ending)) == cuts_for(fetches)

    effects = [effect for fetch in fetches for effect in node.end_cut(fetch, 2)]
    assert not of(ev.FetchChunk, effects)


def test_a_cut_keeps_what_is_written_and_is_no_failure_of_the_peer(node):
    fetch, *_ = node.get(BIG)
    received_bytes = node.state.session.totals().from_peers_bytes
    node.wait(4)

    following = of(ev.FetchChunk, node.end_cut(fetch, 4))

    download = node.download(BIG)
    assert download.held == range_mask(fetch.chunk, 4)
    assert download.from_peers_bytes == 4 * CHUNK_BYTES
    assert node.state.session.totals().from_peers_bytes == received_bytes + 4 * CHUNK_BYTES
    assert [(each.address, each.count > 1) for each in following] == [(LOWER, True)]
    assert not of(ev.AnswerOriginal, node.wait(4))


def test_a_cut_that_brings_nothing_is_no_progress(node):
    fetch, *_ = node.get(BIG)
    node.wait(4)

    node.end_cut(fetch, 0)

    assert of(ev.AnswerOriginal, node.wait(1 + INSTANT_S))


def test_the_rate_of_a_peer_is_forgotten_with_a_cut(node):
    fetch, *_ = node.get(BIG)
    node.apply(ev.RequestCancelled(BIG.size_bytes, "ada"))

    node.end_cut(fetch, 2)

    assert not any(are_long(node.get(SHARD)))


def test_a_pipeline_that_is_cut_goes_to_an_idle_holder(node):
    fetch, *_ = node.get(BIG)
    assert not node.offer(BIG, HIGHER)
    node.wait(SPAN_MAX_S + INSTANT_S)

    (following,) = of(ev.FetchChunk, node.end_cut(fetch, 2))

    assert following.address == HIGHER


def test_a_pipeline_that_is_cut_goes_to_a_download_that_the_peer_has_refused(node):
    fetch, *_ = node.get(BIG)
    node.get(SMALL)
    node.wait(SPAN_MAX_S + INSTANT_S)
    node.end(node.flying[-1], ev.PeerRefused)

    following = of(ev.FetchChunk, node.end_cut(fetch, 2))

    assert following[0].version_id == SMALL.version_id


def test_an_old_rate_is_trusted_for_one_pipeline_of_the_node(node):
    node.wait(SPAN_MAX_S + INSTANT_S)

    fetches = node.get(SMALL) + node.get(BIG) + node.get(SHARD)
    (long,) = [each for each in fetches if each.is_long]
    assert len(fetches) > 4

    node.deliver(long)
    assert all(are_long(node.get(OTHER)))


def last_span_with_a_second_holder(node):
    *others, last = node.get(SHARD)
    for fetch in others:
        node.deliver(fetch)

    node.offer(SHARD, HIGHER)
    assert last.is_long
    return last


def test_a_long_span_is_repeated_only_after_its_planned_time(node):
    overdue_at_s = node.now_s + LONG_SPAN_PLANNED_S
    fetch = last_span_with_a_second_holder(node)
    node.report_late(fetch)

    assert not of(ev.FetchChunk, node.wait_until(overdue_at_s - INSTANT_S))
    (duplicate,) = of(ev.FetchChunk, node.wait(2 * INSTANT_S))
    assert (duplicate.address, duplicate.count) == (HIGHER, fetch.count)


def test_a_long_span_that_waits_only_for_this_node_is_not_repeated(node):
    fetch = last_span_with_a_second_holder(node)

    assert not of(ev.FetchChunk, node.wait(2 * SPAN_MAX_S))
    assert of(ev.FetchChunk, node.report_late(fetch))


def test_a_span_whose_start_has_arrived_is_not_repeated_again(node):
    fetch = last_span_with_a_second_holder(node)
    node.wait(LONG_SPAN_PLANNED_S)
    (duplicate,) = of(ev.FetchChunk, node.report_late(fetch))
    node.wait(SPAN_MAX_S - LONG_SPAN_PLANNED_S + INSTANT_S)
    node.report_late(duplicate)

    assert not of(ev.FetchChunk, node.end_cut(fetch, 1) + node.wait(LONG_SPAN_PLANNED_S))

    rest = of(ev.FetchChunk, node.end_cut(duplicate, 1))
    assert min(each.chunk for each in rest) == fetch.chunk + 1


def test_a_duplicate_is_cut_only_after_the_first_request_has_ended(node):
    fetch = last_span_with_a_second_holder(node)
    node.wait(LONG_SPAN_PLANNED_S)
    (duplicate,) = of(ev.FetchChunk, node.report_late(fetch))

    assert of(ev.CutPipeline, node.wait(2 * SPAN_MAX_S)) == cuts_for([fetch])

    node.end_cut(fetch, 1)
    assert of(ev.CutPipeline, node.wait(SPAN_MAX_S + INSTANT_S)) == cuts_for([duplicate])


def test_a_short_span_is_repeated_sooner(node):
    node.get(SMALL)
    node.offer(SMALL, HIGHER)

    assert of(ev.FetchChunk, node.wait(HEDGE_MIN_S + INSTANT_S))


def test_the_duplicate_of_a_long_span_is_cut_when_the_file_is_complete(node):
    fetch = last_span_with_a_second_holder(node)
    node.wait(LONG_SPAN_PLANNED_S)
    (duplicate,) = of(ev.FetchChunk, node.report_late(fetch))

    assert of(ev.CutPipeline, node.deliver(duplicate)) == cuts_for([fetch])

    assert not of(ev.FetchChunk, node.end_cut(fetch, 2))
