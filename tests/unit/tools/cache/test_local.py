"""The table of ``ls`` fits a terminal, and is complete in a pipe."""

import pytest
from rich.cells import cell_len

from swarmcache.engine.wire.local import FileListed, Keeper
from swarmcache.tools.cache.local import FileTable

PATH = "/nfs/projects/speech/" + "模型/long-directory/" * 6 + "model.safetensors"


def lines(width, **fields):
    values = dict(path=PATH.encode(), version_id="", size_bytes=1023 << 30, age_s=119.0, idle_s=1.0)
    values |= dict(copies=[], pinned_by=["ann"], verified=True, in_use=False, cached_by=["ann"])
    file = FileListed(**values | {"replicas_elsewhere": 2} | fields)
    table = FileTable(file, width)
    return table.heading(), table.row(file)


@pytest.mark.parametrize("fields", [{}, {"verified": False}, {"files": 40_000, "unpacked": True}])
def test_rows_fit_a_terminal_and_keep_the_name_of_the_file(fields):
    for width in range(80, 200):
        heading, row = lines(width, **fields)

        assert max(cell_len(heading), cell_len(row)) <= width
        assert "  /" in row and "safetensors" in row


def test_a_pin_shows_without_its_column():
    heading, row = lines(80)

    assert heading.split() == ["size", "used", "state", "path"]
    assert row.split()[:4] == ["1023.0", "GiB", "1s", "pinned"]


@pytest.mark.parametrize("width", [None, 270])
def test_a_pipe_and_a_wide_terminal_get_everything(width):
    assert lines(width)[1].split()[4:] == ["2", "idle", "ann", "ann", "-", PATH]


def test_a_narrow_terminal_names_the_job_instead_of_the_state():
    claimed = {"pinned_by": [], "reason": "claimed", "kept_by": [Keeper("job", "4711", "ann")]}

    assert lines(80, **claimed)[1].split()[3:5] == ["job", "4711"]
    assert lines(None, **claimed)[1].split()[5:10] == ["claimed", "-", "ann", "job", "4711"]


def test_the_state_of_an_open_copy_is_its_first_reason_and_a_claim_names_its_process():
    _, row = lines(None, in_use=True, reason="claimed", kept_by=[Keeper("job", "7", "ann", 70)])

    assert row.split()[5] == "claimed" and "job 7 (process 70)" in row


def test_control_characters_in_user_names_are_escaped():
    _, row = lines(None, pinned_by=["a\x1b[2J", "AD\\ann"], cached_by=["b\nc"])

    assert row.split()[6:8] == [r"a\x1b[2J,AD\ann", r"b\nc"]
