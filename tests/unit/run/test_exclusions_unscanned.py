"""An argument is called unmatched only if it cannot match in a project's recent work."""

import pytest

from swarmcache.run.exclusions import Exclusions
from swarmcache.run.logic.protocol import Options


@pytest.mark.parametrize(
    ("argument", "warnings"),
    [("*.tmp", 0), ("/project/out/a", 0), ("/project/o*", 0), ("/data/typo", 1), ("./x", 1)],
)
def test_only_a_path_outside_the_recent_work_is_known_to_match_nothing(argument, warnings):
    options = Options([], None, False, None, exclude=[argument.encode()])
    options.working_directory, options.recent_work = b"/project", [b"/project/out"]

    assert len(Exclusions(options).unmatched()) == warnings
