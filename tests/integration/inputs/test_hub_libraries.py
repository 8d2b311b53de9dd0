"""Real transformers loads a tokenizer and a configuration from the copy, by path and by name."""

import json
import os
import shutil
import subprocess
import sys

import pytest

import swarmcache
from swarmcache.inputs.hub.jobs import job_variables, make_hub_cache, pin
from tests.support.inputs.mock_hub import MockHub
from tests.support.local_daemons import LocalDaemons

pytestmark = [pytest.mark.slow, pytest.mark.libraries]

FILES = {
    "config.json": json.dumps({"model_type": "bert", "hidden_size": 24}).encode(),
    "vocab.txt": b"[PAD]\n[UNK]\n[CLS]\n[SEP]\n[MASK]\nswarm\n##cache\n",
    "onnx/model.onnx": bytes(2000),
}
SCRIPT = """
import sys
from transformers import AutoConfig, AutoTokenizer
for name, revision in [("org/model", "main"), ("org/model", sys.argv[1]), (sys.argv[2], "main")]:
    config = AutoConfig.from_pretrained(name, revision=revision)
    tokenizer = AutoTokenizer.from_pretrained(name, revision=revision)
    print(config.hidden_size, *tokenizer.tokenize("swarmcache"))
"""


def test_a_script_loads_the_copy_without_the_hub_and_the_file_server(tmp_path):
    with MockHub() as hub, LocalDaemons(tmp_path) as local:
        local.start_tracker()
        hub.push(FILES)
        environ = {"HOME": str(tmp_path / "home"), "HF_ENDPOINT": hub.url}
        environ["HF_HUB_ETAG_TIMEOUT"] = environ["HF_HUB_DOWNLOAD_TIMEOUT"] = "100"
        pinned = pin(b"hf://org/model?exclude=onnx/", environ)
        with swarmcache.Client(local.start_daemon().socket) as client:
            copy = client.get(pinned.original, strict=True)
        directory = bytes(tmp_path / "local")
        make_hub_cache(directory, [(pinned, os.fsencode(copy))])
        environ |= job_variables([pinned], directory, environ)
        shutil.rmtree(tmp_path / "home")
        hub.requests.clear()

        command = [sys.executable, "-c", SCRIPT, pinned.commit, copy]
        done = subprocess.run(command, env=environ, capture_output=True, text=True, check=False)

    assert done.stdout.splitlines() == 3 * ["24 swarm ##cache"], done.stderr
    assert not hub.requests
