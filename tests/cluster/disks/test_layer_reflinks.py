"""On a disk with reflinks, a relocated binary takes only the blocks that differ."""

import os
from pathlib import Path

import pytest

from swarmcache.inputs.environments.layer import Derived, Layer
from tests.support.loop_disks import XFS_MIN_MIB, loop_disk

pytestmark = [pytest.mark.box, pytest.mark.slow]

MIB = 1 << 20


def test_a_relocated_binary_shares_its_other_blocks_with_the_copy(tmp_path):
    content = os.urandom(8 * MIB - 3) + b"/old/prefix" + os.urandom(8 * MIB)
    with loop_disk(tmp_path, "xfs", XFS_MIN_MIB) as disk:
        (disk.path / "python").write_bytes(content)
        layer = Layer(bytes(disk.path))
        binary = Derived(bytes(disk.path / "python"), lambda it: it.replace(b"/old/", b"/new/"))
        layer.override(b"python", binary)
        free_bytes = disk.free_bytes

        layer.write()

        assert free_bytes - disk.free_bytes < MIB
        assert Path(os.fsdecode(layer.path), "python").read_bytes() == binary.convert(content)
        assert (disk.path / "python").read_bytes() == content
