"""The copies of a job's own daemon have the modes of their originals."""

import pytest

from tests.support.run.jobs import run

pytestmark = pytest.mark.slow

# Sizes and modes. A file travels in a pack, in a group, in a batch or singly.
FILES = {
    "set/key": (1, 0o600),
    "set/script": (1, 0o750),
    "set/open": (1, 0o644),
    "set/shard1": (2 << 20, 0o640),
    "set/shard2": (2 << 20, 0o644),
    "single/small": (1, 0o660),
    "single/large": (2 << 20, 0o600),
}
SCRIPT = f"cd -P $SET/..; stat -Lc %a {' '.join(FILES)}"


def test_copies_have_the_modes_of_their_originals_also_after_a_chmod(tmp_path):
    for name, (size_bytes, mode) in FILES.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_bytes(b"x" * size_bytes)
        (tmp_path / name).chmod(mode)
    options = ["--keep-cache", "--data=SET=set", "--prefetch", "single/small", "single/large", "--"]

    first = run(tmp_path, *options, "sh", "-c", SCRIPT)
    for name in FILES:
        (tmp_path / name).chmod(0o600)
    second = run(tmp_path, *options, "sh", "-c", SCRIPT)

    assert first.stdout.split() == [f"{mode:o}" for _, mode in FILES.values()], first.stderr
    assert second.stdout.split() == ["600"] * len(FILES), second.stderr
