"""Which signals `run` forwards."""

import math
from signal import SIGTERM, SIGUSR1

import pytest

from swarmcache.run.logic.signals import MEMORY_S, WAIT_S, Forwarding, Placement


@pytest.mark.parametrize(
    ("number", "placement", "at_s", "forwarded"),
    [
        (SIGTERM, Placement.GROUP, 10 + WAIT_S, []),
        (SIGTERM, Placement.GROUP, 10 - MEMORY_S, []),
        (SIGTERM, Placement.GROUP, 9.9 - MEMORY_S, [SIGTERM]),
        (SIGTERM, Placement.SESSION, 10, [SIGTERM]),
        (SIGUSR1, Placement.GROUP, 10, [SIGTERM]),
    ],
)
def test_only_the_witness_that_is_placed_like_the_command_counts(
    number, placement, at_s, forwarded
):
    forwarding = Forwarding()
    forwarding.receive(SIGTERM, 10)
    assert forwarding.due(Placement.GROUP, 10 + WAIT_S / 2) == []
    forwarding.witness(number, placement, at_s)

    assert forwarding.due(Placement.GROUP, forwarding.wake_at_s()) == forwarded
    assert forwarding.wake_at_s() == math.inf


def test_one_witnessed_signal_stands_for_one_received():
    forwarding = Forwarding()
    for placement in Placement:
        forwarding.witness(SIGTERM, placement, 0)
    for number in (SIGTERM, SIGUSR1, SIGTERM):
        forwarding.receive(number, 0)

    assert forwarding.due(Placement.JOB, 1) == [SIGUSR1, SIGTERM]
