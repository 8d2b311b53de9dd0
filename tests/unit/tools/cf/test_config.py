"""Parsing of ``~/.cmclient``, which is never evaluated."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from swarmcache.tools.cf import config as cf_config
from swarmcache.tools.cf.config import read_config

USER = "ann"


@pytest.fixture(autouse=True)
def _here(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cf_config, "_host_name", lambda: "node7")
    monkeypatch.setattr(cf_config, "_user_name", lambda: USER)


def test_supported_keys_are_read_and_obsolete_ones_reported_once(tmp_path: Path) -> None:
    file = tmp_path / "client.conf"
    file.write_text(
        '# cache manager\n\nMASTER_HOST = "cluster-cn-1"\nMASTER_PORT=10321\n'
        'CACHE_DIR = "/var/tmp/$(USER)/$(HOST)"  # local\nMIN_FREE = 100 * 1024 * 1024\n'
        "IGNORE_BUNDLE = True\nMASTER_PORT = 10322\n"
    )

    config = read_config(str(file))

    assert config.cache_dir == "/var/tmp/ann/node7"
    assert config.ignore_bundle
    assert config.warnings == [
        f"WARN: {file}: no meaning any more, see the daemon's settings:"
        " MASTER_HOST, MASTER_PORT, MIN_FREE"
    ]


@pytest.mark.parametrize(
    ("line", "complaint"),
    [
        ("CACHE_DIR", "expected KEY = value"),
        ("CACHE_DIR = $UNSET/cf", "expected the environment variable UNSET to be set"),
        ("FROBNICATE = 1", "there is no FROBNICATE"),
        ("IGNORE_BUNDLE = maybe", "expected True or False, not maybe"),
        ('CACHE_DIR = "relative"', 'expected an absolute path such as "/var/tmp/$(USER)", not "re'),
        ('CACHE_DIR = "/a" + "/b"', 'expected one text in quotes, not "/a" + "/b"'),
        ("CACHE_DIR = __import__('os').system('touch /tmp/evil')", "expected an absolute path"),
    ],
)
def test_an_invalid_line_is_reported_and_skipped(tmp_path: Path, line: str, complaint: str) -> None:
    file = tmp_path / "client.conf"
    file.write_text(f"{line}\nIGNORE_BUNDLE = 1\n")

    config = read_config(str(file))

    assert config.cache_dir is None
    (remark,) = config.warnings
    assert remark.startswith(f"ERROR: {file}, line 1: {complaint}")


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be"])
@pytest.mark.parametrize("value", ['"/t/a#b/$USER"', "${TMPDIR}/a#b/$(USER)", "~/a#b/ann\t"])
def test_a_file_as_people_save_it_is_read_like_the_clean_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, encoding: str, value: str
) -> None:
    for name, text in {"TMPDIR": "/t", "HOME": "/t", "USER": USER}.items():
        monkeypatch.setenv(name, text)
    file = tmp_path / "client.conf"
    file.write_text(f"CACHE_DIR = {value} # SSD\r\nIGNORE_BUNDLE = True # no lists\r", encoding)

    config = read_config(str(file))

    assert (config.cache_dir, config.ignore_bundle, config.warnings) == ("/t/a#b/ann", True, [])


def test_a_second_equals_sign_belongs_to_the_value(tmp_path: Path) -> None:
    file = tmp_path / "client.conf"
    file.write_text("CACHE_DIR = /var/tmp/a=b\n")

    assert read_config(str(file)).cache_dir == "/var/tmp/a=b"


@pytest.mark.parametrize(
    ("host", "chosen"), [("cn-04", "/cluster"), ("cluster-cn-3", "/cluster"), ("desk", "/i6")]
)
def test_cluster_hosts_use_their_own_directory_key(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, host: str, chosen: str
) -> None:
    file = tmp_path / "client.conf"
    file.write_text("CACHE_DIR = /all\nCACHE_DIR_I6 = /i6\nCACHE_DIR_CLUSTER = /cluster\n")
    monkeypatch.setattr(cf_config, "_host_name", lambda: host)

    assert read_config(str(file)).cache_dir == chosen


def test_the_default_file_is_in_home_and_is_optional(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    assert read_config(None).warnings == []

    (tmp_path / ".cmclient").write_text("IGNORE_BUNDLE = True")
    assert read_config(None).ignore_bundle


@pytest.mark.parametrize("kind", ["missing", "fifo", "directory", "long"])
def test_an_unreadable_file_is_only_a_warning(tmp_path: Path, kind: str) -> None:
    file = tmp_path / "client.conf"
    if kind == "fifo":
        os.mkfifo(file)
    elif kind == "directory":
        file.mkdir()
    elif kind == "long":
        file.write_bytes(b"#" * 100_000)

    (remark,) = read_config(str(file)).warnings

    assert remark.startswith(f"ERROR: cannot read config file {file}")
    assert remark.endswith(". using build-in defaults")
