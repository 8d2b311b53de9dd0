"""Size classes are few, and keep work of very different sizes apart."""

from hypothesis import given
from hypothesis import strategies as st

from swarmcache.engine.logic.size_classes import SIZE_CLASSES, size_class


@given(st.integers(0, 1 << 62), st.integers(0, 1 << 23))
def test_there_is_a_fixed_number_of_classes(size_bytes, entry_count):
    assert 0 <= size_class(size_bytes, entry_count) < SIZE_CLASSES


@given(st.integers(20, 39).flatmap(lambda bits: st.integers(1 << bits, 2 << bits)))
def test_work_of_16_times_the_size_is_in_a_higher_class(size_bytes):
    assert size_class(size_bytes) < size_class(16 * size_bytes)


def test_many_empty_files_are_large_work():
    assert size_class(0, entry_count=1_000_000) > size_class(1 << 30, entry_count=1)
