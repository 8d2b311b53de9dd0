"""The client's hand-written decoder for the daemon's replies."""

from __future__ import annotations

import json
import sys
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmcache.client.connection.local_socket import is_progress, parse_answer, path_of
from swarmcache.errors import BadMessage
from swarmcache.protocol.local import Answer, Cached, Original, Progress, encode_answer

paths = st.binary().filter(lambda path: b"\0" not in path).map(lambda path: b"/" + path)
sizes_bytes = st.integers(0, (1 << 63) - 1)


@given(
    st.builds(
        Cached,
        path=paths,
        hit=st.booleans(),
        from_peers_bytes=sizes_bytes,
        from_file_server_bytes=sizes_bytes,
        held=st.booleans(),
    )
)
def test_the_fast_parser_agrees_with_the_json_parser(answer: Cached) -> None:
    line = encode_answer(answer).rstrip(b"\n")

    with patch.dict(sys.modules, json=None):  # its import fails
        message = parse_answer(line)

    assert path_of(message["path"]) == answer.path
    assert message == json.loads(line)


@pytest.mark.parametrize(
    "line",
    [
        b'{"answer":"cached","path":"Lw==","hit":true,"more":"text"}',
        b'{"answer":"cached","path":"Lw==","hit":true,"more":[1,false]}',
        b'{"answer":"cached","path":"Lw==","hit":true,"more":-1.5}',
        b'{"answer":"cached","path":"Lw==","hit":true,"more":%d}' % (1 << 70),
        b'{"answer":"cached","path":"Lw=="}',
        b'{"answer": "cached", "hit": true}',
    ],
)
def test_unknown_fields_of_a_newer_daemon_are_accepted(line: bytes) -> None:
    assert parse_answer(line) == json.loads(line)


@pytest.mark.parametrize("line", [b'{"answer":"cached","path":"', b'{"answer":"cached","path":"x"'])
def test_a_truncated_reply_is_rejected(line: bytes) -> None:
    with pytest.raises(BadMessage):
        parse_answer(line)


@pytest.mark.parametrize(
    ("answer", "progress"), [(Progress(1, 0, 0, 0, 0), True), (Original("progress"), False)]
)
def test_progress_is_distinguished_from_the_final_reply(answer: Answer, progress: bool) -> None:
    assert is_progress(encode_answer(answer)) == progress
