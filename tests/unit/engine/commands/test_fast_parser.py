"""The hand-written parsers and codecs of a cache hit agree with the general ones."""

import inspect
import math
import os
import tomllib
from importlib import import_module

import pytest
import typer
from hypothesis import given, settings
from hypothesis import strategies as st

from swarmcache.engine.client import directory_options as options
from swarmcache.engine.client.local_socket import plain_socket_setting
from swarmcache.engine.commands import app
from swarmcache.engine.commands.app import build_app
from swarmcache.engine.commands.fast_parser import COMMANDS, parse
from swarmcache.engine.wire import directories as trees

VALUES = ["a", "", "5", "0.5", "-1", "nan", "inf", "1_0", "./a//b/", "a/../b", "//a", "a=b", "--"]
VALUES += ["30s", "1h 30m", "never", "soon", "debug"]
ODD_WORDS = ["-", "-h", "--help", "-00", "-0a", "--str", "--no-strict", "--json"]
DECLARED = {name: typer.main.get_command(build_app(name)).commands[name] for name in COMMANDS}


def words(options):
    pairs = st.tuples(st.sampled_from([*options, "--timeout"]), st.sampled_from(VALUES))
    return st.one_of(
        st.sampled_from([*options, *VALUES, *ODD_WORDS]).map(lambda word: [word]),
        pairs.flatmap(lambda pair: st.sampled_from([list(pair), ["=".join(pair)]])),
    )


def implementation(name):
    return getattr(import_module(f"swarmcache.{COMMANDS[name][0]}"), f"prepare_{name}")


def passed_by_typer(name, arguments):
    passed, signature = {}, inspect.signature(implementation(name))

    def record(*operands, **values):
        passed.update(signature.bind(*operands, **values).arguments)
        return lambda: 0

    module = next(module for module, names in app.COMMANDS.items() if name in names)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(f"swarmcache.{module}.prepare_{name}", record)
        DECLARED[name].main(arguments, standalone_mode=False)
    return {key: str(it) if isinstance(it, os.PathLike) else it for key, it in passed.items()}


def with_defaults(name, values):
    return (implementation(name).__kwdefaults__ or {}) | values


@pytest.mark.slow
@settings(max_examples=800, derandomize=True)
@given(st.sampled_from(["get", "get", *COMMANDS]), st.data())
def test_the_fast_parser_agrees_with_typer_or_declines(name, data):
    groups = data.draw(st.lists(words(COMMANDS[name][1]), max_size=5))
    arguments = [word for group in groups for word in group]
    values = parse([name, *arguments])
    if values is not None:
        assert with_defaults(name, values) == passed_by_typer(name, arguments)


@pytest.mark.parametrize("name", COMMANDS)
def test_the_fast_parser_accepts_every_option(name):
    _, options, operand, _ = COMMANDS[name]
    declared = [each for each in DECLARED[name].params if each.name != operand]
    assert {word for each in declared for word in each.opts + each.secondary_opts} == set(options)
    for option, (_, kind) in options.items():
        texts = ["debug", "error"] if option == "--log-level" else ["5", "6"]
        first, second = ([option] if isinstance(kind, bool) else [option, it] for it in texts)
        for arguments in ([*first, *second, "file"], [*first, "file", *second]):
            if not operand:
                arguments.remove("file")
            values = parse([name, *arguments])
            assert with_defaults(name, values) == passed_by_typer(name, arguments)


@pytest.mark.parametrize(
    ("text", "timeout_s"), [("30s", 30), ("2 min", 120), ("1e3", 1000), ("never", math.inf)]
)
def test_a_timeout_is_a_duration(text, timeout_s):
    assert parse(["get", "--timeout", text, "file"])["timeout"] == timeout_s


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


def test_the_usual_socket_setting_needs_no_parser():
    text = b'[cache]\ndir = "/c"\n\n[daemon]  # here\r\nrack = "1"\r\nsocket = "/run/a b.sock"\r\n'

    assert plain_socket_setting(text) == b"/run/a b.sock"


def test_the_client_and_the_protocol_allow_as_many_writable_patterns():
    assert options.WRITABLE_MAX == trees.WRITABLE_MAX
