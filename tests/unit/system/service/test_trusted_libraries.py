"""Whose directories of libraries are recorded, for root and for an ordinary user."""

import os
from pathlib import Path

import pytest

from swarmcache.system.service import own_libraries
from tests.support.users import ANN, BEN


@pytest.mark.parametrize(
    ("uid", "loaded", "writers", "is_trusted"),
    [
        (0, "", set(), True),
        (0, "/module/lib", {("user", BEN)}, False),
        (ANN, "/other:/module/lib", {("user", BEN)}, True),
        (ANN, "/other", {("user", BEN)}, False),
        (ANN, "/module/lib", {own_libraries._ANYONE}, False),
    ],
)
@pytest.mark.parametrize("path", ["/module/lib", "/module/lib/libz.so.1"])
def test_other_writers_are_trusted_only_in_a_module_that_a_user_has_loaded(
    monkeypatch, path, uid, loaded, writers, is_trusted
):
    monkeypatch.setattr(os, "geteuid", lambda: uid)
    monkeypatch.setattr(own_libraries, "callers_path", lambda: loaded)
    monkeypatch.setattr(own_libraries, "_foreign_writers", lambda _: writers)

    assert own_libraries._is_trusted(Path(path)) is is_trusted
