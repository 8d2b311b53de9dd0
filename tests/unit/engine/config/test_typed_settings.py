"""Settings and secrets as people type and save them, and ``swarmcache config``."""

import json
import os
import pwd
import tomllib
from pathlib import Path

import msgspec
import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from swarmcache.engine.client.local_socket import standing_sockets
from swarmcache.engine.commands.app import run
from swarmcache.engine.config import load
from swarmcache.engine.config.keys import SETTINGS, toml_value
from swarmcache.engine.config.listing import toml_lines
from swarmcache.engine.config.loading import load_with_origins
from swarmcache.engine.config.secret_file import SECRETS_MAX
from swarmcache.engine.net.lifecycle import cluster_keys
from swarmcache.engine.wire.auth import Keyring
from swarmcache.errors import ConfigError
from swarmcache.values.path_expansion import expand_path
from swarmcache.values.quantities import DURATION_UNITS_MS, parse_duration, parse_size
from swarmcache.values.units import DiskLimit, HostPort, parse_rate
from tests.support.text_files import saved_as
from tests.support.users import OWN_NAME

seeded = settings(
    derandomize=True, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture]
)
ENVIRON = {"TMPDIR": "/scratch/7", "HOME": "/home/ann", "EMPTY": "", "ODD": "$TMPDIR"}
SECRET = "0123456789abcdef0123456789abcdef"


@pytest.fixture
def file(tmp_path, monkeypatch):
    for name in [name for name in os.environ if name.startswith("SWARMCACHE_")]:
        monkeypatch.delenv(name)
    return tmp_path / "config.toml"


def loaded(file, text, **environ):
    file.write_bytes(text.encode() if isinstance(text, str) else text)
    return load_with_origins({"cluster.secret_file": "/secret"}, ENVIRON | environ, file)


def refusal(file, text, **environ):
    with pytest.raises(ConfigError) as raised:
        loaded(file, text, **environ)
    return str(raised.value)


# --- values ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("key", "typed", "clean"),
    [
        ("cache.max_age", "2 days", "48h"),
        ("cache.max_age", "1w", "7d"),
        ("cache.max_age", "1 month", "30d"),
        ("cache.max_age", "Never", "none"),
        ("cache.min_age", "2-01:30:05", "49h30m5s"),
        ("cache.min_free", "5Gi", "5GiB"),
        ("cache.scrub_rate", "never", "none"),
        ("transfer.upload_rate_max", "1Gbit/s", "125MB/s"),
        ("transfer.upload_rate_max", "100 Mbps", "12.5MB/s"),
        ("transfer.upload_rate_max", "100MBps", "100MB/s"),
        ("transfer.upload_rate_max", "unlimited", "none"),
        ("gossip.rate_max", False, "off"),
        ("daemon.rack", 7, "7"),
        ("cluster.tracker", "head", "head:7380"),
        ("cluster.tracker", "[fd00::1]", "[fd00::1]:7380"),
        ("cluster.tracker", "http://head:7000/", "head:7000"),
        ("daemon.listen", "0.0.0.0", "0.0.0.0:7381"),
        ("daemon.advertise", "node1", "node1:7381"),
        ("daemon.advertise", "off", "none"),
        ("cf.strict", "yes", True),
        ("cache.dir", ["${TMPDIR}/a", "/b/$USER"], ["/scratch/7/a", f"/b/{OWN_NAME}"]),
        ("daemon.socket", "${UNSET:-/run}/d.sock", "/run/d.sock"),
        ("get.immutable", "~/models", "/home/ann/models"),
    ],
)
def test_a_typed_value_means_the_same_as_the_clean_one(file, key, typed, clean):
    found = loaded(file, f"{key} = {toml_value(typed)}")

    assert found.config == loaded(file, f"{key} = {toml_value(clean)}").config
    assert found.warnings == []


def test_an_advertised_host_has_the_port_of_listen(file):
    config = loaded(file, '[daemon]\nlisten = "0.0.0.0:9000"\nadvertise = "node1"').config

    assert config.advertised == HostPort("node1", 9000)


@pytest.mark.parametrize(
    ("line", "clean", "reading", "remedy"),
    [
        ("cache.max_age = 14", "14s", "14 seconds", '"14d"'),
        ('cache.max_age = "1M"', "60s", "1 minute", '"1 month"'),
        ('cache.scrub_rate = "100Mb/s"', "100MB/s", "100000000 bytes per second", '"100Mbit/s"'),
        ("cache.scrub_rate = 100", "100B/s", "100 bytes per second", '"100MB/s"'),
        ("cache.max_usage = 500", "500B", "500 bytes", '"500GiB"'),
    ],
)
def test_an_ambiguous_value_keeps_its_meaning_with_a_warning(file, line, clean, reading, remedy):
    found, expected = loaded(file, line), loaded(file, f'{line.split()[0]} = "{clean}"')

    assert (found.config, []) == (expected.config, expected.warnings)
    (warning,) = found.warnings
    assert (warning.place, warning.problem) == (str(file), f"{line} is read as {reading}")
    assert remedy in warning.remedy


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("[cache]\nmin_free = 5GiB # SSD", 'write min_free = "5GiB" in line 2'),
        ("[cache]\nmin_free = \u201c5%\u201d", 'write min_free = "5%" in line 2'),
        ("[cache]\ndir = [/a, /b]", 'write dir = ["/a", "/b"] in line 2'),
        ("[cache]\ndir = [\n'/a']\n[cf]\nstrict = True", "write strict = true in line 5"),
        ("[transfer]\npeers_max: 5", "write peers_max = 5 in line 2"),
        ("min_free = '5%'", "did you mean cache.min_free?"),
        ("cache.max_usage = 0.8", 'expected "80%"'),
        ("cache.max_usage = 80", 'expected "80%"'),
        ("cache.dir = '/a:/b'", 'expected ["/a", "/b"]'),
        ("cache.dir = ['/a, /b']", 'expected ["/a", "/b"]'),
        ("file_servers.l.paths = ['/lustre/*']", 'expected "/lustre", because patterns'),
        ("cache.dir = '/ssd{1,2}/cache'", "expected each path written out"),
        ("cache.dir = '$UNSET/cache'", "the environment variable UNSET to be set"),
        ("cache.dir = '${EMPTY}/cache'", "the environment variable EMPTY to be set"),
        ("cache.dir = '${TMPDIR/cache'", "variables in the form"),
        ("cache.min_age = '1:30'", "a duration such as"),
        ("cache.scrub_rate = 'unlimited'", "bytes per second"),
        ("daemon.listen = '7381'", "host:port"),
        ("daemon.advertise = 'auto'", "host:port"),
        ("daemon.rack = 1.10", "in quotes"),
        (b"daemon.rack = 'gr\xfcn'", "not UTF-8"),
    ],
)
def test_a_refusal_names_the_cause_or_the_right_spelling(file, text, message):
    assert message in refusal(file, text)


def test_a_refusal_does_not_quote_a_line_that_may_hold_the_secret(file):
    assert SECRET not in refusal(file, f"[cluster]\nsecret = {SECRET}")


@pytest.mark.parametrize(
    "text",
    [
        "cache.dir = " + "[" * 1500 + "]" * 1500,
        "cache.dir = " + "{a=" * 1500 + "1" + "}" * 1500,
        "cache.dir" + ".a" * 400_000 + " = 1",
        "cache.min_free = 0x" + "f" * 20_000,
        'cache.min_free = "' + "1\\n" * 20_000 + '"',
    ],
    ids=["lists", "tables", "keys", "digits", "lines"],
)
def test_excessive_input_is_refused_in_one_short_line(file, text):
    message = refusal(file, text)

    assert "\n" not in message and len(message) < 600


def test_an_existing_directory_with_an_odd_name_is_used_with_a_warning(file, tmp_path):
    (directory := tmp_path / "a:" / "b").mkdir(parents=True)

    found = loaded(file, f"cache.dir = '{directory}'")

    assert found.config.cache.dirs == (directory,)
    assert "is read as the one directory" in str(found.warnings[0])


@seeded
@given(
    st.lists(
        st.tuples(st.integers(0, 3), st.sampled_from(sorted(DURATION_UNITS_MS))),
        min_size=1,
        max_size=3,
    ),
    st.sampled_from(["", " "]),
    st.sampled_from([str.lower, str.upper, str.title]),
)
def test_a_duration_is_the_sum_of_its_terms(terms, blank, case):
    text = case(blank.join(f"{number}{blank}{unit}" for number, unit in terms))

    assert parse_duration(text) == sum(n * DURATION_UNITS_MS[unit] for n, unit in terms) / 1000


@seeded
@given(
    st.integers(8, 4000),
    st.sampled_from(["", "k", "M", "G", "Mi"]),
    st.sampled_from(["bit/s", "bit", "bits/sec", "bps"]),
)
def test_eight_bits_are_a_byte(number, prefix, unit):
    assert parse_rate(f"{number} {prefix}{unit}") == parse_size(f"{number}{prefix}B") // 8


PIECES = st.sampled_from(
    [
        *'0159.:-/%$~{}[]*, \n\\"\0\u0665\u00b2',
        "Gi",
        "M",
        "b",
        "bit",
        "/s",
        "days",
        "never",
        "head",
        "http://",
        "$TMPDIR",
    ]
)
TYPED = st.lists(PIECES, max_size=5).map("".join)


@seeded
@given(TYPED | st.text() | st.floats() | st.integers())
def test_a_quantity_is_parsed_or_refused_with_what_was_expected(value):
    for parse in (parse_size, parse_duration, parse_rate, DiskLimit.parse):
        try:
            parse(value)
        except ValueError as error:
            assert "such as" in str(error) or "of the disk" in str(error)


KEYS = [
    f"{section}.{name}".replace("file_servers.", 'file_servers."nfs:/a b".')
    for section, names in SETTINGS.items()
    for name in names
]


@pytest.mark.slow
@settings(seeded, max_examples=50)
@given(TYPED | st.lists(TYPED, max_size=2) | st.integers() | st.floats() | st.booleans())
@example("/$$TMPDIR")
def test_any_value_is_refused_in_one_line_or_printed_so_that_it_reads_back(file, value):
    for key in KEYS:
        try:
            found = loaded(file, f"{key} = {toml_value(value)}")
        except ConfigError as error:
            assert "\n" not in str(error)
        else:
            every_server = frozenset(found.config.file_servers)  # the file sets their streams_max
            expected = msgspec.structs.replace(found.config, streams_given=every_server)
            assert loaded(file, "\n".join(toml_lines(found))).config == expected


# --- variables ------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "path"),
    [
        ("$TMPDIR/${USER}_$UID", f"/scratch/7/{OWN_NAME}_{os.getuid()}"),
        ("${TMPDIR:-/tmp}/$(USER)", f"/scratch/7/{OWN_NAME}"),
        ("/$ODD", "/$TMPDIR"),
        ("/share$/$1/$$HOME/$", "/share$/$1/$HOME/$"),
        ("~root/a", f"{pwd.getpwnam('root').pw_dir}/a"),
        ("~no such user/~", "~no such user/~"),
    ],
)
def test_a_path_is_expanded_once(text, path):
    assert expand_path(text, ENVIRON, os.getuid()) == path


def test_a_path_object_has_no_variables():
    config = load({"cache.dir": Path("/a/$TMPDIR")}, ENVIRON, Path(os.devnull))

    assert config.cache.dirs == (Path("/a/$TMPDIR"),)


def test_a_colon_separates_the_items_of_every_list_in_the_environment(file):
    config = loaded(file, "", SWARMCACHE_GET__IMMUTABLE="/a:${UNSET:-/b}/c").config

    assert config.get.immutable == (Path("/a"), Path("/b/c"))


def test_variables_that_only_share_the_prefix_are_ignored(file):
    names = ("ROOT", "HOME", "VERSION", "PORT", "TRACKER_PORT_7380_TCP", "TRACKER_SERVICE_HOST")
    environ = {f"SWARMCACHE_{name}": "tcp://10.0.0.1:7380" for name in names}

    assert loaded(file, "", **environ).config == loaded(file, "").config


# --- encodings ------------------------------------------------------------------------------------


@pytest.mark.slow
@seeded
@given(
    st.data(), st.sampled_from(["/run/d.sock", "/run/$USER/d.sock", "~/d.sock", "$HOME//ü", "d"])
)
def test_server_and_client_read_any_saved_file_like_the_clean_one(file, monkeypatch, data, socket):
    lines = ["[daemon]", "# Größe", f'socket = "{socket}"', "", "[cache]", 'min_free = "5GiB"']
    monkeypatch.setenv("HOME", ENVIRON["HOME"])
    monkeypatch.delenv("USER", raising=False)
    clean = loaded(file, "\n".join(lines)).config

    assert loaded(file, data.draw(saved_as(lines))).config == clean
    assert standing_sockets(None, bytes(file)) == [bytes(clean.daemon.socket)]


def test_a_comment_may_be_in_any_encoding(file):
    assert loaded(file, "daemon.rack = 'r' # Größe".encode("latin-1")).config.daemon.rack == "r"


def test_no_break_spaces_are_spaces_unless_the_file_is_valid_with_them(file):
    assert loaded(file, "\xa0daemon.rack\xa0=\xa07").config.daemon.rack == "7"
    assert loaded(file, "daemon.rack = 'a\xa0b'").config.daemon.rack == "a\xa0b"


def test_a_client_needs_only_the_variables_of_the_socket(file, monkeypatch):
    file.write_text("daemon.socket = '/run/$RUN/d.sock'\ncache.dir = '$UNSET/cache'")
    monkeypatch.setenv("RUN", "a")
    assert standing_sockets(None, bytes(file)) == [b"/run/a/d.sock"]

    monkeypatch.setenv("SWARMCACHE_SOCKET", "/$RUN.sock")
    assert standing_sockets(None, bytes(file)) == [b"/a.sock"]


def keyring_of(file, content):
    file.write_bytes(content)
    file.chmod(0o600)
    return Keyring(cluster_keys(load({"cluster.secret_file": file}, {}, Path(os.devnull))))


@seeded
@given(saved_as([SECRET]), saved_as([SECRET]))
def test_nodes_accept_each_other_however_the_secret_was_saved(file, one, other):
    assert keyring_of(file, one).primary in keyring_of(file, other).accepted
    assert keyring_of(file, one).primary not in keyring_of(file, b"x" * 32).accepted


@seeded
@given(saved_as([SECRET, ""]), saved_as(["n" * 32, ""]))
def test_secrets_that_cat_has_joined_keep_their_keys(file, old, new):
    alone = [keyring_of(file, each).primary for each in (old, new)]

    assert list(keyring_of(file, old + new).accepted) == alone


@seeded
@given(st.builds(bytes.__add__, st.sampled_from([b"", b"\xff\xfe", b"\0"]), st.binary(min_size=16)))
def test_random_bytes_are_a_secret_even_if_they_resemble_text(file, content):
    lines = [line.strip() for line in content.split(b"\n") if line.strip()]
    if 0 < len(lines) <= SECRETS_MAX and min(map(len, lines)) >= 16:
        assert keyring_of(file, content).primary != keyring_of(file, SECRET.encode()).primary


# --- swarmcache config ----------------------------------------------------------------------------


def test_config_prints_each_setting_with_its_origin(file, monkeypatch, capsys):
    (file.parent / "secret").write_text(SECRET)
    file.write_text(
        'cluster.secret_file = "secret"\ncache.max_age = 14\ncache.min_age = "1h"\n'
        "file_servers.default.slots_max = 3\nfile_servers.l.paths = '/lustre'"
    )
    monkeypatch.setenv("SWARMCACHE_CACHE__MIN_AGE", "2 days")
    monkeypatch.setenv("SWARMCACHE_ROOT", "/opt")

    assert run(["config", "--config", str(file)]) == 0
    text, errors = capsys.readouterr()
    assert run(["config", "--json", "--config", str(file)]) == 0
    document = json.loads(capsys.readouterr().out)

    lines = {" ".join(line.split()) for line in text.splitlines()}
    assert 'max_age = "14s" # file' in lines
    assert 'min_age = "2d" # environment variable SWARMCACHE_CACHE__MIN_AGE' in lines
    assert 'min_free = "5%" # default' in lines
    assert "socket" not in tomllib.loads(text)["daemon"], "its default depends on the user"
    assert tomllib.loads(text)["file_servers"]["default"]["streams_max"] == 32
    assert "is read as 14 seconds" in errors and "SWARMCACHE_ROOT" in errors
    inherited = {"value": 3, "origin": "file", "place": str(file)}
    assert document["settings"]["file_servers.l.slots_max"] == inherited
    assert document["settings"]["cache.min_age"]["origin"] == "environment"
    assert (len(document["warnings"]), document["ignored_variables"]) == (1, ["SWARMCACHE_ROOT"])
    assert SECRET not in f"{text}{errors}{document}"
