"""Which directories are mounted whole."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmcache.run.logic.mounts import Directory, choose


def tree(name, files=0, *children):
    return Directory(name.encode(), files, children=list(children))


def wholes(top, packages=()):
    choose(top, packages=packages)
    return [each.path.decode() for each in top.visible() if each.whole]


def test_only_the_crowded_parts_of_a_dataset_are_whole():
    train = tree("train", 0, *(tree(f"class{number}", 500) for number in range(100)))
    top = tree("top", 3, tree("images", 1, train, tree("val", 2500), tree("test", 900)))

    assert wholes(top) == ["train", "val"]


def test_the_top_stays_real_unless_it_is_crowded_itself():
    assert wholes(tree("top", 1, *(tree(name, 900) for name in "abcd"))) == ["a"]
    assert wholes(tree("top", 5000, tree("a", 10))) == ["top"]


def directories(children):
    blocked = st.sampled_from([False] * 9 + [True])
    return st.builds(
        Directory, st.just(b""), st.integers(0, 40), blocked=blocked, children=children
    )


def below(top):
    return [top, *(each for child in top.children for each in below(child))]


@pytest.mark.slow
@given(st.recursive(directories(st.builds(list)), lambda it: directories(st.lists(it, max_size=5))))
def test_the_budget_holds_without_covering_a_blocked_directory(top):
    blocked = {id(each) for each in below(top) if each.blocked}

    choose(top, 30)

    covered = {id(each) for it in top.visible() if it.whole for each in below(it)}
    assert top.mounts == sum(1 if each.whole else each.files for each in top.visible())
    assert covered.isdisjoint(blocked) and (top.mounts <= 30 or blocked)
    assert not covered or sum(each.files for each in below(top)) > 30


def test_a_container_image_is_mounted_whole_or_not_at_all():
    intact, broken = tree("intact", 2), tree("broken", 2, tree("part", 5000))
    intact.one_mount = broken.one_mount = broken.blocked = True
    top = tree("top", 1, intact, broken)

    assert wholes(top) == ["intact"]
    assert [each.path for each in top.visible() if each.has_singles] == [b"top"]


def test_a_named_part_of_a_project_has_its_own_budget():
    data = tree("data", 2500)
    data.has_own_budget = True

    assert wholes(tree("top", 1, data, tree("code", 2000))) == []


def test_only_the_largest_packages_are_whole():
    packages = [tree("large", 2800), tree("medium", 900), tree("small", 5)]

    assert wholes(tree("env", 1, tree("site-packages", 1, *packages)), packages) == ["large"]


def test_many_small_packages_are_whole_instead_of_the_directory_that_takes_new_ones():
    packages = [tree(f"package{number}", 100) for number in range(40)]
    top = tree("env", 1, tree("site-packages", 1, *packages))

    assert wholes(top, packages) == [each.path.decode() for each in packages]


def test_packages_do_not_take_the_mounts_of_a_dataset():
    packages = [tree("package", 2000)]

    assert wholes(tree("top", 1, tree("env", 1, *packages), tree("data", 2500)), packages) == []
