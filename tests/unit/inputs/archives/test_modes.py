"""The modes of unpacked members."""

import os
import stat
import tarfile

from tests.support.inputs.unpacked_trees import unpack


def test_a_member_has_its_own_mode_whatever_the_umask_unless_all_could_write(tmp_path):
    modes = {"d/": (0o2550, 0o2750), "d/key": (0o600, 0o400), "d/tool": (0o6755, 0o555)}
    modes |= {"team/": (0o775, 0o775), "from-windows/": (0o777, 0o755)}
    with tarfile.open(tmp_path / "a.tar", "w") as archive:
        for name, (mode, _) in modes.items():
            member = tarfile.TarInfo(name)
            member.mode, member.type = mode, tarfile.DIRTYPE if name[-1] == "/" else tarfile.REGTYPE
            archive.addfile(member)

    former = os.umask(0o077)
    try:
        unpack(tmp_path / "a.tar", tmp_path / "top")
    finally:
        os.umask(former)

    for name, (_, expected) in modes.items():
        assert stat.S_IMODE((tmp_path / "top" / name).stat().st_mode) == expected
