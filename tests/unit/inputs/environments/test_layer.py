"""The layer of an environment under a running job."""

import os

from swarmcache.inputs.environments import layer
from swarmcache.inputs.environments.layer import Derived, Layer, Text


def test_a_module_stays_while_its_directory_changes_between_link_and_real(tmp_path, monkeypatch):
    (tmp_path / "lib/site").mkdir(parents=True)
    (tmp_path / "lib/site/module.py").touch()
    plain, overriding = Layer(bytes(tmp_path)), Layer(bytes(tmp_path))
    overriding.override(b"lib/site/extra.pth", Text(b"relocated"))
    plain.write()
    site, seen = os.path.join(plain.path, b"lib/site"), set()

    def observed(call):
        def wrapper(*arguments, **options):
            call(*arguments, **options)
            seen.add(os.path.exists(site + b"/module.py"))

        return wrapper

    for name in ("rename", "unlink", "rmdir", "mkdir", "symlink"):
        monkeypatch.setattr(layer.os, name, observed(getattr(os, name)))
    listings = [each.write() or sorted(os.listdir(site)) for each in (overriding, plain)]

    assert (seen, listings) == ({True}, [[b"extra.pth", b"module.py"], [b"module.py"]])
    assert os.listdir(plain.path) == [b"lib"]


def test_a_real_directory_stays_for_the_lookups_that_are_within_it(tmp_path):
    (tmp_path / "site").mkdir()
    (tmp_path / "site/module.py").touch()
    plain, overriding = Layer(bytes(tmp_path)), Layer(bytes(tmp_path))
    overriding.override(b"site/extra.pth", Text(b"relocated"))
    overriding.write()
    fd = os.open(overriding.path + b"/site", os.O_PATH)

    plain.write()

    found = [os.access(name, os.F_OK, dir_fd=fd) for name in ("module.py", "extra.pth")]
    os.close(fd)
    assert found == [True, False]


def test_a_running_job_keeps_its_base_python_when_a_later_call_cannot_cache_it(tmp_path):
    with_base, without = Layer(bytes(tmp_path)), Layer(bytes(tmp_path))
    with_base.override(b".base/bin/python", Text(b"cached"))
    with_base.write()

    without.write()

    assert layer.read(without.path + b"/.base/bin/python") == b"cached"


def test_a_suspended_writer_is_overtaken_and_starts_again(tmp_path, monkeypatch):
    monkeypatch.setattr(layer, "STALL_S", 0.05)
    (tmp_path / "file").write_bytes(b"original")
    slow, other, overtaken = Layer(bytes(tmp_path)), Layer(bytes(tmp_path)), []

    def convert(data):
        if not overtaken:
            overtaken.append(other.write())
        return data.upper()

    slow.override(b"sub/derived", Derived(bytes(tmp_path / "file"), convert))
    slow.write()

    assert sorted(os.listdir(slow.path)) == [b"file", b"sub"]
    assert layer.read(slow.path + b"/sub/derived") == b"ORIGINAL"
