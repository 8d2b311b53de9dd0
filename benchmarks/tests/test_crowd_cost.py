"""The separation of a crowd's serial cost into its parts."""

import pytest

from benchmarks.cases.crowd_cost import Transfer, separate_costs


def transfer(size_gb, elapsed_s):
    serial_s = 0.05 + 0.004 * elapsed_s + 0.3 * size_gb
    return Transfer(size_gb, elapsed_s, serial_s, gil_s=serial_s, peak_mib=0, counts={})


def test_three_transfers_give_the_costs_per_transfer_second_and_gb():
    costs = separate_costs(transfer(1.0, 30), small=transfer(0.25, 9), slowed=transfer(0.25, 20))

    assert list(costs.values()) == pytest.approx([50, 4, 0.3])
