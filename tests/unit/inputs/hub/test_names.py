"""The syntax of hf:// names, and the Hugging Face variables."""

import random
from contextlib import suppress

import pytest

from swarmcache.errors import SourceUnreadable
from swarmcache.inputs.hub.name import HubName, is_inside, parse
from swarmcache.inputs.hub.variables import Variables


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("hf://o/n/", HubName("model", "o/n")),
        ("hf://kernels/o/n/build", HubName("kernel", "o/n", "main", "build")),
        ("hf://models/kernels/n", HubName("model", "kernels/n")),
        ("hf://gpt2", HubName("model", "gpt2")),
        ("hf://gpt2@v1/a", HubName("model", "gpt2", "v1", "a")),
        ("hf://models/o/n@a%2Fb/c/d@e", HubName("model", "o/n", "a/b", "c/d@e")),
        ("hf://o/n@refs/pr/12", HubName("model", "o/n", "refs/pr/12")),
        ("hf:/datasets/o/n@refs/convert/x/y", HubName("dataset", "o/n", "refs/convert/x", "y")),
        (
            "hf://o/n?exclude=a/&include=b+%26",
            HubName("model", "o/n", "main", "", ("b+&",), ("a/*",)),
        ),
    ],
)
def test_a_name_is_parsed(text, expected):
    assert parse(text.encode()) == expected


@pytest.mark.parametrize(
    "rest",
    ["", "buckets/o/n", "o/n@", "o/n@..", "o/n/../x", "o--p/n", "../n", "o/n?a=b", "o/n?include="],
)
def test_a_malformed_name_is_refused(rest):
    with pytest.raises(SourceUnreadable):
        parse(f"hf://{rest}".encode())


def test_no_name_leads_out_of_its_repository():
    rng, accepted = random.Random(1), 0
    words = ["a", "b/", "c/", "/", "..", ".", "@", "%2F", "%2e", "%00", "\0", "refs/pr/1", "é"]
    for _ in range(5000):
        with suppress(SourceUnreadable):
            name = parse(("hf://" + "".join(rng.choices(words, k=rng.randrange(8)))).encode())
            assert is_inside(f"{name.folder}/refs/{name.revision}/{name.path}".rstrip("/"))
            assert "/" not in name.folder
            accepted += 1
    assert accepted > 200


def test_patterns_select_what_the_hubs_client_selects():
    from huggingface_hub.utils import filter_repo_objects

    rng, files = random.Random(2), ["a.bin", "a.json", "b/a.bin", "b/c/d.json", "bb"]
    globs = ["*.bin", "b/", "b*", "a.*", "*/d.json", "[ab]b", "c/"]
    for _ in range(200):
        include, exclude = (rng.sample(globs, rng.randrange(3)) for _ in range(2))
        query = [f"include={each}" for each in include] + [f"exclude={each}" for each in exclude]
        theirs = filter_repo_objects(files, allow_patterns=include or None, ignore_patterns=exclude)
        assert parse(f"hf://o/n?{'&'.join(query)}".encode()).select(files) == list(theirs)


def test_patterns_apply_below_the_path():
    assert parse(b"hf://o/n/b?include=a*").select(["a", "b/a", "b/b", "bb/a"]) == ["b/a"]


def test_the_cache_follows_the_variables_in_their_order():
    environ = {"HOME": "/h", "X": "/x"}
    for variable, value, cache in [
        ("HF_HOME", "", "/h/.cache/huggingface/hub"),
        ("XDG_CACHE_HOME", "/c", "/c/huggingface/hub"),
        ("HF_HOME", "~/hf", "/h/hf/hub"),
        ("HUGGINGFACE_HUB_CACHE", "${X}/old", "/x/old"),
        ("HF_HUB_CACHE", "$X/new/", "/x/new"),
    ]:
        environ[variable] = value
        assert Variables(environ).cache == cache


def test_the_tasks_of_an_array_are_one_job():
    def job(**environ):
        return Variables(environ).job

    assert job(SLURM_JOB_ID="8", SLURM_ARRAY_JOB_ID="7") == job(SLURM_JOB_ID="7") != job()
    assert job(PBS_JOBID="7[1].a") == job(PBS_JOBID="7[2].a") != job(PBS_JOBID="8[1].a")
    assert job(JOB_ID="7", SGE_TASK_ID="1") == job(JOB_ID="7", SGE_TASK_ID="2") != job(JOB_ID="7")
