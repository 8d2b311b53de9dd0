"""What a job is told about its copied directories, and about missing bytecode."""

import json

import pytest

from swarmcache.run.fetcher.notices import CopiedDirectories, lack_of_bytecode


def test_a_late_mount_is_named_without_repeating_the_order(capfd):
    directories = CopiedDirectories()
    directories.add_data()
    directories.report()

    directories.add_data()
    directories.add_closed(b"/nfs/late")
    directories.report()
    directories.report()

    said = capfd.readouterr().out
    assert said.count("sort your listings") == said.count("create files in /nfs/late") == 1


@pytest.mark.parametrize(
    ("closed", "advice"),
    [
        ({"a b": True}, "; to allow that, add --mount '{}/a b/*'"),
        ({"a b": False}, ""),
        ({"missing": True}, ""),
        ({"a": False, "a b": True}, "; to allow that in one, add for example --mount '{}/a b/*'"),
    ],
)
def test_the_advice_names_only_a_directory_that_would_take_files(tmp_path, capfd, closed, advice):
    (tmp_path / "a").mkdir()
    (tmp_path / "a b").mkdir()
    directories = CopiedDirectories()
    for name, can_open in closed.items():
        path = bytes(tmp_path / name)
        directories.add_closed(path, path + b"/*" if can_open else b"")

    directories.report()

    text = json.loads(capfd.readouterr().out)["text"]
    assert text.endswith(f"{tmp_path}/{max(closed)}{advice.format(tmp_path)}")


def install(environment, package, modules, compiled):
    directory = environment / "lib/python3.11/site-packages" / package
    (directory / "__pycache__").mkdir(parents=True)
    for number in range(modules):
        (directory / f"m{number}.py").touch()
    for number in range(compiled):
        (directory / f"__pycache__/m{number}.cpython-311.pyc").touch()


def test_modules_count_and_not_packages(tmp_path, monkeypatch):
    monkeypatch.delenv("PYTHONPYCACHEPREFIX", raising=False)
    for number in range(20):
        install(tmp_path, f"small{number}", modules=1, compiled=number > 0)
    assert lack_of_bytecode([bytes(tmp_path)], b"venv") == ""

    install(tmp_path, "large", modules=30, compiled=1)
    assert "no bytecode for 30 of its modules" in lack_of_bytecode([bytes(tmp_path)], b"venv")
