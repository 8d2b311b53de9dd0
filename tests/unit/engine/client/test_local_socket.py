"""The client's requests and replies as plain JSON, and its reading of the socket setting."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmcache.engine.client.files.messages import get_line
from swarmcache.engine.client.local_socket import configured_socket, parse_answer, path_of
from swarmcache.engine.wire.local import Cached, Get, decode_request, encode_answer
from swarmcache.errors import BadMessage, DaemonUnavailable

paths = st.binary().filter(lambda path: b"\0" not in path).map(lambda path: b"/" + path)


@given(paths, st.none() | st.floats(min_value=0), st.none() | paths, st.none() | st.integers(0, 9))
def test_the_daemon_decodes_the_clients_request(path, wait_s, tree, call):
    decoded = decode_request(get_line(path, wait_s, tree=tree, call=call))

    assert decoded == Get(path, True, None if wait_s == math.inf else wait_s, tree=tree, call=call)


@given(paths)
def test_the_client_decodes_the_daemons_path(path):
    assert path_of(parse_answer(encode_answer(Cached(path, True)))["path"]) == path


@pytest.mark.parametrize("line", [b'{"answer":"cached","path":"', b"[]", b'{"a":"\xff"}'])
def test_a_malformed_reply_is_rejected(line):
    with pytest.raises(BadMessage):
        parse_answer(line)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("[daemon]\nsocket = '/a/d.sock' # here", b"/a/d.sock"),
        ('daemon = { rack = "#1", socket = "/\\u0061" }', b"/a"),
        ("daemon.socket = '~/d.sock'", b"/home/ann/d.sock"),
        ("[daemon]\n # socket = '/a'\nthis is not parsed", None),
        ("cache.dir = '/socket'", None),
    ],
)
def test_the_socket_setting_is_found_in_any_form(tmp_path, monkeypatch, text, expected):
    monkeypatch.setenv("HOME", "/home/ann")
    (file := tmp_path / "config.toml").write_text(text)

    assert configured_socket(bytes(file)) == expected


@pytest.mark.parametrize(
    "text", ["daemon.socket = 7", "daemon = 'socket'", "[daemon\nsocket = '/a'"]
)
def test_an_invalid_socket_setting_is_reported_with_its_file(tmp_path, text):
    (file := tmp_path / "config.toml").write_text(text)

    with pytest.raises(DaemonUnavailable, match=r"config\.toml"):
        configured_socket(bytes(file))
