"""The training that whole_job times."""

import os
from pathlib import Path

import pytest

from benchmarks.tools import training, training_task


def test_the_training_rejects_a_corrupt_file(tmp_path: Path) -> None:
    file = tmp_path / "model"
    training_task.write_checked(file, training.MIB + 100)
    training_task.read_checked(file)
    os.truncate(file, training.MIB + 99)

    with pytest.raises(ValueError, match="model is corrupt"):
        training_task.read_checked(file)


def test_each_epoch_divides_all_samples_anew() -> None:
    first, second = (list(training_task.batches(41, 3, rank, 2)) for rank in (0, 1))

    assert [sorted([*a, *b]) for a, b in zip(first, second, strict=True)] == [list(range(41))] * 3
    assert len(set(map(frozenset, first))) == 3
