"""The hand-written parsers and codecs of a cache hit agree with the general ones."""

import math
import os
import tomllib

import pytest
import typer
from hypothesis import given, settings
from hypothesis import strategies as st

from swarmcache.client.archives.get import open_extraction_line, parse_complete
from swarmcache.client.directories import options
from swarmcache.client.local_socket import plain_socket_setting
from swarmcache.commands import get_command
from swarmcache.commands.get import prepare_get
from swarmcache.commands.get_parser import OPTIONS, parse_get
from swarmcache.protocol import directories as trees
from swarmcache.protocol.local import ExtractionAt, OpenExtraction, decode_request, encode_answer

COMMAND = typer.main.get_command(get_command.app)
VALUES = ["a", "", "5", "0.5", "-1", "nan", "inf", "1_0", "./a//b/", "a/../b", "//a", "a=b", "--"]
VALUES += ["30s", "1h 30m", "never", "soon"]
ODD_WORDS = ["-", "-h", "--help", "-00", "-0a", "--str", "--no-strict", "--json"]
WORDS = st.one_of(
    st.sampled_from([*OPTIONS, *VALUES, *ODD_WORDS]).map(lambda word: [word]),
    st.tuples(st.sampled_from(list(OPTIONS)), st.sampled_from(VALUES)).flatmap(
        lambda pair: st.sampled_from([list(pair), ["=".join(pair)]])
    ),
)


def passed_by_typer(arguments):
    passed = {}

    def record(files, **values):
        passed.update(values, files=files)
        return lambda: 0

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(get_command, "prepare_get", record)
        COMMAND.main(arguments, standalone_mode=False)
    return {name: str(it) if isinstance(it, os.PathLike) else it for name, it in passed.items()}


@settings(max_examples=500, derandomize=True)
@given(st.lists(WORDS, max_size=5))
def test_the_fast_parser_agrees_with_typer_or_declines(groups):
    arguments = [word for group in groups for word in group]
    values = parse_get(["get", *arguments])
    if values is not None:
        assert prepare_get.__kwdefaults__ | values == passed_by_typer(arguments)


def test_the_fast_parser_accepts_every_option_of_get():
    declared = [each for each in COMMAND.params if each.name in prepare_get.__kwdefaults__]
    assert {word for each in declared for word in each.opts + each.secondary_opts} == set(OPTIONS)
    for option in OPTIONS:
        arguments = [option, "5", "file", option, "6"]
        values = parse_get(["get", *arguments])
        assert prepare_get.__kwdefaults__ | values == passed_by_typer(arguments)


@pytest.mark.parametrize(
    ("text", "timeout_s"), [("30s", 30), ("2 min", 120), ("1e3", 1000), ("never", math.inf)]
)
def test_a_timeout_is_a_duration(text, timeout_s):
    assert parse_get(["get", "--timeout", text, "file"])["timeout"] == timeout_s


LINES = [
    *("[daemon]", "[daemon] # x", "[ daemon ]", "[cache]", "# socket = 1", "", "a = '''", "'''"),
    *('socket = "/a"', 'socket="/b#c" # "d"', 'socket = "a"', 'socket = "/a/"', "socket = '/c'"),
    *('socket = "/\\u0061"', 'daemon.socket = "/d"', '"socket" = "/e"', 'dir = "/socket"'),
]


@settings(max_examples=300, derandomize=True)
@given(st.lists(st.sampled_from(LINES), max_size=4), st.sampled_from(["", "[daemon]\n"]))
def test_the_socket_setting_is_found_as_toml_finds_it_or_declined(lines, start):
    text = start + "\n".join(lines)
    found = plain_socket_setting(text.encode())
    try:
        expected = tomllib.loads(text).get("daemon", {}).get("socket", "")
    except tomllib.TOMLDecodeError:
        return
    assert found in (None, expected.encode())


@given(st.binary(min_size=1, max_size=20).filter(lambda name: b"\0" not in name), st.booleans())
def test_the_codec_for_an_unpacked_archive_agrees_with_the_protocol(name, complete):
    assert decode_request(open_extraction_line(name, 7, b"/a")) == OpenExtraction(name, 7, b"/a")
    line = encode_answer(ExtractionAt(b"/" + name, complete)).rstrip()
    assert parse_complete(line) == (b"/" + name if complete else None)


def test_the_client_and_the_protocol_allow_as_many_writable_patterns():
    assert options.WRITABLE_MAX == trees.WRITABLE_MAX
