"""Which route a path takes."""

import os

import pytest

from swarmcache.directories.client import get, selections
from swarmcache.engine.client import route
from swarmcache.engine.client.answers import Answer
from swarmcache.engine.client.local_socket import Connections
from swarmcache.engine.client.request import Request

LONG = ["f"] * route.SELECTION_FILES_MIN


def by(name, request):
    return (Answer(path, path, reason=name) for path in request.paths)


@pytest.mark.parametrize(
    ("names", "options", "routes"),
    [
        (LONG[1:], {}, {"file"}),
        (LONG, {}, {"selection"}),
        (LONG, {"real_paths": True}, {"file"}),
        (LONG, {"all_or_nothing": True}, {"file"}),
        ([*LONG, "."], {}, {"selection", "directory"}),
        ([".", "f", "."], {}, {"file", "directory"}),
        (["."], {"bundle": None, "all_or_nothing": True}, {"directory"}),
        (["a.bundle"], {}, {"file"}),
        (["a.bundle"], {"bundle": None}, {"file", "directory"}),
    ],
)
def test_the_route_follows_from_the_kind_of_path_and_the_list(
    tmp_path, monkeypatch, names, options, routes
):
    def select(request, _):
        return {index: each for index, each in enumerate(by("selection", request)) if each == "f"}

    monkeypatch.chdir(tmp_path)
    (tmp_path / "a.bundle").write_text("f\n.\n")
    monkeypatch.setattr(route, "get_files", lambda request: by("file", request))
    monkeypatch.setattr(get, "get_tree", lambda request: next(by("directory", request)))
    monkeypatch.setattr(selections, "get_selections", select)
    request = Request(Connections(bytes(tmp_path / "socket")), list(map(os.fsencode, names)))

    answers = list(route.get_answers(request.replace(**options)))

    assert [each.asked for each in answers] == names
    assert {each.reason for one in answers for each in getattr(one, "members", [one])} == routes
