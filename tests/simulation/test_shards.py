"""Who reads the shards of a dataset from the file server."""

from dataclasses import replace

import pytest

from simulations.model.settings import ClusterSettings
from simulations.scenarios.basic import slow_down_some
from simulations.scenarios.workloads import SHARDS, crowd_for_shards, shards
from swarmcache.engine.logic.tracker import grants

SIZE_BYTES = SHARDS * 100 << 20
SETTINGS = ClusterSettings(8, 1, 1.25e9, 1.25e9, chunk_size_bytes=4 << 20)


def let_no_node_pass(monkeypatch):
    monkeypatch.setattr(grants, "least_busy", lambda line: next(line, None))


def test_the_node_that_is_ahead_does_not_read_most_shards(monkeypatch):
    spread = shards(SETTINGS, SIZE_BYTES)
    let_no_node_pass(monkeypatch)
    in_line = shards(SETTINGS, SIZE_BYTES)

    assert spread.read_share_max < 0.35
    assert in_line.read_share_max > 0.5
    assert spread.amplification == 1


def test_a_lone_node_gets_all_slots():
    assert shards(replace(SETTINGS, nodes=1), SIZE_BYTES).readers_peak == SETTINGS.slots_max


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_a_slow_node_reads_no_more_than_its_place_in_line_gives_it(seed, monkeypatch):
    def read_by_slow_node_bytes():
        crowd = crowd_for_shards("gray_shards", replace(SETTINGS, seed=seed), SIZE_BYTES)
        others = slow_down_some(crowd)
        crowd.run(others, None)
        read_bytes = crowd.cluster.file_server.read_bytes
        return read_bytes.total() - sum(read_bytes[node] for node in others)

    spread_bytes = read_by_slow_node_bytes()
    let_no_node_pass(monkeypatch)

    assert spread_bytes <= read_by_slow_node_bytes()
