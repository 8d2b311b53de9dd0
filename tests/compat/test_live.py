"""JSON keys, metrics, HTTP routes and installed cf scripts, against running servers."""

import functools
import json
import sys
from pathlib import Path

import pytest

from tests.compat import live, processes
from tests.compat.frozen import LATEST, differences, load
from tests.support.json_reference import OUTPUTS, keys_of, undescribed

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def running():
    with processes.cluster() as cluster:
        yield cluster, *live.start(cluster)


@functools.cache
def current_json_documents():
    with processes.cluster() as cluster:
        return live.json_documents(cluster, *live.start(cluster))


@pytest.mark.smoke
def test_metrics_keep_their_names_types_and_labels(running):
    assert differences(load(LATEST, "metrics"), live.metrics(*running[:2])) == []


@pytest.mark.smoke
@pytest.mark.parametrize("as_root", [False, pytest.param(True, marks=pytest.mark.as_root)])
def test_json_outputs_keep_their_keys(as_root):
    """The fixtures were made by root, and ``cached_by`` is sent to no other user."""
    found = differences(load(LATEST, "json_keys"), live.json_keys(current_json_documents()))

    assert [each for each in found if as_root or not each.endswith(".cached_by is missing")] == []


@pytest.mark.smoke
def test_the_manual_describes_every_key_that_a_command_prints():
    documents = current_json_documents()

    assert documents.keys() >= OUTPUTS.keys() - {"status --watch"}
    for words, document in documents.items():
        output = OUTPUTS.get(words) or OUTPUTS[words.split()[0]]
        assert list(undescribed(document, output)) == [], words


def test_the_manual_describes_the_further_keys_of_a_watch(running):
    _, daemon, _ = running
    command = ["sh", "-c", '"$@" | head -1', "sh", *processes.COMMAND]

    done = daemon.run("status", "--json", "--interval", "0.2s", command=command)

    update = json.loads(done.stdout)
    further = {key: update[key] for key in update.keys() - keys_of(OUTPUTS["status"]).keys()}
    assert list(undescribed(further, OUTPUTS["status --watch"])) == []


@pytest.mark.smoke
def test_http_routes_still_accept_connections(running):
    assert differences(load(LATEST, "routes"), live.routes(*running[:2])) == []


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
