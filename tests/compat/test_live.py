"""JSON keys, metrics, HTTP routes and installed cf scripts, against running servers."""

import functools
import sys
from pathlib import Path

import pytest

from tests.compat import live, processes
from tests.compat.frozen import differences, load

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def running():
    with processes.cluster() as cluster:
        yield cluster, *live.start(cluster)


@functools.cache
def current_json_keys():
    with processes.cluster() as cluster:
        return live.json_keys(cluster, *live.start(cluster))


@pytest.mark.smoke
def test_metrics_keep_their_names_types_and_labels(release, running):
    assert differences(load(release, "metrics"), live.metrics(*running[:2])) == []


@pytest.mark.smoke
@pytest.mark.parametrize("as_root", [False, pytest.param(True, marks=pytest.mark.as_root)])
def test_json_outputs_keep_their_keys(release, as_root):
    """The fixtures were made by root, and ``cached_by`` is sent to no other user."""
    found = differences(load(release, "json_keys"), current_json_keys())

    assert [each for each in found if as_root or not each.endswith(".cached_by is missing")] == []


@pytest.mark.smoke
def test_http_routes_still_accept_connections(release, running):
    assert differences(load(release, "routes"), live.routes(*running[:2])) == []


@pytest.fixture
def scripts(release, tmp_path):
    directory = tmp_path / "cache-manager"
    directory.mkdir()
    for name, template in load(release, "cf_scripts").items():
        text = template
        for placeholder, value in live.placeholders(tmp_path).items():
            text = text.replace(placeholder, value)
        (directory / name).write_text(text)
        (directory / name).chmod(0o755)
    return directory


@pytest.mark.parametrize("caller", ["cf", "cftools.sh", "cache-manager", "cache-manager.client"])
def test_installed_cf_scripts_return_a_cached_copy(scripts, running, caller):
    """The scripts print the original path after an ImportError, so exit code 0 proves nothing."""
    cluster, daemon, _ = running
    source = cluster.source(f"for-{caller}-{scripts.parent.name}", 1000)
    program = (
        f"import importlib, sys; sys.path.append({str(scripts.parent)!r})\n"
        f"print(importlib.import_module({caller!r}).cacheFile(sys.argv[1]))"
    )
    command = {
        "cf": [scripts / "cf"],
        "cftools.sh": ["sh", "-c", '. "$0"; cf "$1"', scripts / "cftools.sh"],
    }.get(caller, [sys.executable, "-c", program])

    done = daemon.run(source, command=command)

    copy = Path(done.stdout.strip())
    assert copy.is_relative_to(daemon.cache), done.stderr
    assert copy.read_bytes() == source.read_bytes()


def test_the_installed_cqsub_submits_a_job(scripts, running):
    _, daemon, _ = running
    (scripts / "qsub").write_text('#!/bin/sh\necho submitted "$@"\n')
    (scripts / "qsub").chmod(0o755)
    (scripts / "job.sh").write_text("#!/bin/sh\ntrue\n")
    command = ["env", f"PATH={scripts}:{daemon.env['PATH']}", scripts / "cqsub"]

    done = daemon.run(scripts / "job.sh", command=command)

    assert (done.returncode, done.stdout.split()[:1]) == (0, ["submitted"]), done.stderr
