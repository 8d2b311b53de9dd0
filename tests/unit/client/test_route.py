"""Which route a path takes."""

import pytest

from swarmcache.client.route import SELECTION_FILES_MIN, Route, choose_route


@pytest.mark.parametrize(
    ("listed", "conditions", "route"),
    [
        (SELECTION_FILES_MIN - 1, {}, Route.FILE),
        (SELECTION_FILES_MIN, {}, Route.SELECTION),
        (SELECTION_FILES_MIN, {"selections": False}, Route.FILE),
        (SELECTION_FILES_MIN, {"per_file": True}, Route.FILE),
        (SELECTION_FILES_MIN, {"directory": True}, Route.DIRECTORY),
        (1, {"directory": True, "per_file": True}, Route.MIRROR),
    ],
)
def test_the_route_follows_from_the_kind_of_path_and_the_list(listed, conditions, route):
    assert choose_route(listed, **conditions) == route
