"""Tells from names which entries of a tree belong to checkpoints. Pure logic.

A directory's name usually speaks for all below it, as ``step-200`` or ``optimizer`` do. But users
also name a *run*, the directory with all results of a job, after its model or its epochs. The name
of a run says nothing, so ``bert_epoch3`` and ``model_a`` are published like ``out``. Names cannot
tell them from the checkpoints ``global_step500`` and ``best_model``, so ``cp`` then waits for a
save in such a directory.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from enum import Enum, auto

from msgspec import Struct

_NUMBER = rb"[-_=]?(\d+)(?![\dd])"  # "Step2D" has a dimension, and no number of a step
_ONE_CHECKPOINT = re.compile(rb"(?:checkpoint|ckpt|step|epoch|iter)" + _NUMBER, re.IGNORECASE)
_CHECKPOINT_WORD = re.compile(rb"checkpoint|ckpt", re.IGNORECASE)
_BEGINS_AS_CHECKPOINT = re.compile(rb"(?:checkpoint|ckpt)[-_+.]?(?:step|epoch|iter)", re.IGNORECASE)
_PART_OF_CHECKPOINT = re.compile(
    rb"checkpoint|ckpt|model|optim|weights|shard|\.(pt|pth|safetensors|distcp|chk|cpt)\b"
    rb"|(step|epoch|iter|rank)" + _NUMBER,
    re.IGNORECASE,
)
_UNNUMBERED_CHECKPOINTS = re.compile(rb"\.ckpt$|^checkpoints$", re.IGNORECASE)


class Meaning(Enum):
    """What the name of a directory says."""

    NOTHING = auto()
    RUN = auto()  # it suggests a checkpoint or a model, but is taken for a run
    CHECKPOINT_DATA = auto()  # all below it may belong to checkpoints
    ONE_CHECKPOINT = auto()  # and it must arrive whole


class Contents(Struct):
    """A summary of the names below a directory, at any depth.

    ``numbers``: for each name of a single checkpoint, its steps or epochs.
    """

    numbers: set[frozenset[int]] = set()
    has_unnumbered_checkpoints: bool = False
    has_checkpoint_data: bool = False

    def add_name(self, name: bytes) -> None:
        if not names_checkpoint(name):
            return

        self.has_checkpoint_data = True
        if numbers := _numbers_in(name):
            self.numbers.add(numbers)
        elif _UNNUMBERED_CHECKPOINTS.search(name):
            self.has_unnumbered_checkpoints = True

    def add_all(self, other: Contents) -> None:
        self.numbers |= other.numbers
        self.has_unnumbered_checkpoints |= other.has_unnumbered_checkpoints
        self.has_checkpoint_data |= other.has_checkpoint_data


def names_checkpoint(name: bytes) -> bool:
    """Whether a name, taken alone, says that its entry is part of a checkpoint."""
    return _PART_OF_CHECKPOINT.search(name) is not None


def names_one_checkpoint(name: bytes) -> bool:
    """Whether a name, taken alone, is that of a single checkpoint, not of a place for several."""
    return _ONE_CHECKPOINT.search(name) is not None


def meaning_of(names: Iterable[bytes], contents: Contents, *, is_named: bool) -> Meaning:
    """What a directory's names, at the source and the destination, say beside its contents.

    ``is_named``: the user has named it on the command line.
    """
    meanings = (_meaning_of(name, contents, is_named=is_named) for name in names)
    return max(meanings, key=lambda meaning: meaning.value)


def _meaning_of(name: bytes, contents: Contents, *, is_named: bool) -> Meaning:
    if names_one_checkpoint(name):
        is_run = _holds_other_checkpoints(name, contents)
        return Meaning.RUN if is_run else Meaning.ONE_CHECKPOINT
    if _CHECKPOINT_WORD.search(name):
        return Meaning.CHECKPOINT_DATA
    if not names_checkpoint(name):
        return Meaning.NOTHING

    # A word such as "model" counts only inside a tree, and where no name below it is more exact.
    may_be_run = is_named or contents.has_checkpoint_data
    return Meaning.RUN if may_be_run else Meaning.CHECKPOINT_DATA


def _holds_other_checkpoints(name: bytes, contents: Contents) -> bool:
    """Whether a directory that is named like one checkpoint is a run."""
    is_plain = _ONE_CHECKPOINT.match(name) is not None  # "step-200", unlike "bert_step200"
    if is_plain and _CHECKPOINT_WORD.match(name):  # no run is called "checkpoint-9"
        return False

    has_ckpt_parts = is_plain or _BEGINS_AS_CHECKPOINT.match(name)  # "CKPT+epoch_3/model.ckpt"
    if contents.has_unnumbered_checkpoints and not has_ckpt_parts:
        return True

    own = _numbers_in(name)
    return any(own.isdisjoint(numbers) for numbers in contents.numbers)


def _numbers_in(name: bytes) -> frozenset[int]:
    return frozenset(map(int, _ONE_CHECKPOINT.findall(name)))
