"""The warning of missing bytecode."""

from swarmcache.run.fetcher.bytecode import lack_of_bytecode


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
