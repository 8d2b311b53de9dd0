"""What the name of a directory says about checkpoints."""

import pytest

from swarmcache.writeback.logic.checkpoint_names import Contents, Meaning, meaning_of

NOTHING, RUN, DATA, ONE = Meaning


def meaning(names, below="", *, is_named=False):
    inner, contents = Contents(), Contents()
    for name in below.encode().split():
        inner.add_name(name)
    contents.add_all(inner)
    return meaning_of(names.encode().split(), contents, is_named=is_named)


@pytest.mark.parametrize(
    ("name", "below", "expected"),
    [
        ("step-200", "model.ckpt rank0.pt", ONE),
        ("step10k", "", ONE),
        ("checkpoint-500", "global_step500", ONE),
        ("checkpoint-9", "step2 step3", ONE),
        ("epoch=3-step=500", "global_step500", ONE),
        ("bert_epoch3", "model.pt samples", ONE),
        ("bert_epoch3", "checkpoint-500", RUN),
        ("bert_epoch3", "epoch2 epoch3", RUN),
        ("bert_epoch3", "last.ckpt", RUN),
        ("bert_epoch3", "checkpoints", RUN),
        ("iter1", "checkpoint-500", RUN),
        ("CKPT+epoch_3", "model.ckpt", ONE),
        ("ckpt_epoch3", "epoch1.pt epoch2.pt", RUN),
        ("ckpt_bert_epoch3", "last.ckpt", RUN),
        ("checkpoints_epoch3", "last.ckpt", RUN),
        ("backwardFacingStep2D", "0.1", NOTHING),
        ("checkpoints", "last.ckpt", DATA),
        ("optimizer", "0.bin", DATA),
        ("model_a", "model.pt", RUN),
        ("out", "model.pt", NOTHING),
    ],
)
def test_the_contents_tell_a_run_from_a_checkpoint(name, below, expected):
    assert meaning(name, below) == expected


@pytest.mark.parametrize(
    ("names", "expected"),
    [("ocean_model", RUN), ("out checkpoints", DATA), ("step-2 checkpoints out", ONE)],
)
def test_on_the_command_line_only_the_name_of_a_checkpoint_counts(names, expected):
    assert meaning(names, is_named=True) == expected
