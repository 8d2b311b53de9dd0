"""``swarmcache env`` with small environments. Moving the source away shows that it is unused."""

import importlib.util
import json
import os
import py_compile
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import time
import venv
import zipfile
import zlib
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

import swarmcache
from swarmcache.directories.client import trees
from swarmcache.errors import NotCached
from swarmcache.inputs.environments import prefetched
from swarmcache.inputs.environments.plan import with_prompt
from swarmcache.inputs.environments.prefixes import Relocation
from tests.support.local_daemons import COMMAND, LocalDaemons

pytestmark = pytest.mark.slow

PYTHON = "python{}.{}".format(*sys.version_info)
SITE = f"lib/{PYTHON}/site-packages"
SITE_64 = f"lib64/{PYTHON}/site-packages"
ADD_SITE_PACKAGES = f"import site, sys; site.addsitedir(sys.prefix + '/{SITE}')\n"
TOOL = '''"""Docstring."""
from __future__ import annotations
import os, sys, package, extra
print(sys.prefix, os.__file__, package.__file__, extra.__file__, __doc__, *sys.argv[1:], sep="\\n")
'''


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with LocalDaemons(tmp_path_factory.mktemp("env")) as local:
        local.start_tracker()
        yield local.start_daemon("a", "[cache]\nmax_usage = '90%'\nmin_free = 0\n")


@pytest.fixture
def client(node):
    with swarmcache.Client(node.socket) as client:
        yield client


def write(path, content, mode=0o644):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(os.fsencode(content))
    path.chmod(mode)


def install_python(prefix):
    """The interpreter with just enough of the standard library to start."""
    stdlib = Path(sysconfig.get_path("stdlib"))
    for name in ("os.py", "__future__.py", "linecache.py", *stdlib.glob("encodings/*.py")):
        write(
            prefix / "lib" / PYTHON / (stdlib / name).relative_to(stdlib),
            (stdlib / name).read_bytes(),
        )
    (prefix / "lib" / PYTHON / "lib-dynload").mkdir()
    # Outside a venv, Debian's interpreter looks for dist-packages. No other build does.
    write(prefix / "lib" / PYTHON / "sitecustomize.py", ADD_SITE_PACKAGES)
    for library in Path(sys.base_prefix).glob("lib/libpython3.*.so.*"):
        shutil.copy(library, prefix / "lib")
    write(prefix / "bin" / PYTHON, Path(sys.executable).read_bytes(), 0o755)
    (prefix / "bin/python").symlink_to(PYTHON)


def install_tool(prefix):
    write(prefix / SITE / "package.py", "")
    write(prefix / "src/extra.py", "")
    write(prefix / SITE / "extra.pth", f"{prefix}/src\n")
    write(prefix / "bin/tool", f"#!{prefix}/bin/python\n{TOOL}", 0o755)


@pytest.fixture
def source(tmp_path):
    """A venv that was made through a linked path, from a Python beside it."""
    base, prefix = tmp_path / "server/base", tmp_path / "linked/venv"
    install_python(base)
    (tmp_path / "linked").symlink_to("server")
    venv.create(prefix, symlinks=True)
    write(prefix / "pyvenv.cfg", f"home = {base}/bin\ninclude-system-site-packages = false\n")
    (prefix / "bin" / PYTHON).unlink()
    for name in ("python", "python3"):
        (prefix / "bin" / name).unlink()
        (prefix / "bin" / name).symlink_to(base / "bin" / PYTHON)
    install_tool(prefix)
    return prefix.resolve()


def separate_lib64(prefix):
    """Replace the usual link by a directory, as on RHEL."""
    (prefix / "lib64").unlink(missing_ok=True)
    write(prefix / SITE_64 / "compiled.py", "")


@contextmanager
def moved_away(directory):
    away = directory.rename(directory.with_name("away"))
    try:
        yield
    finally:
        away.rename(directory)


def shell(script, *arguments):
    command = ["bash", "-ec", script, "bash", *arguments]
    return subprocess.check_output(command, env={"PATH": os.defpath}, text=True).splitlines()


def test_a_venv_runs_without_its_source_and_its_base_python(node, source):
    done = node.run("env", "--strict", source)
    assert (done.returncode, done.stderr) == (0, b"")
    layer = os.fsdecode(done.stdout).removesuffix("\n")

    with moved_away(source.parent):
        *paths, doc, argument = shell('source "$1/bin/activate"; tool "a b"', layer)

    assert paths[0] == layer
    assert [each for each in paths if not each.startswith(f"{layer}/")] == [layer]
    assert (doc, argument) == ("Docstring.", "a b")
    for name in ("pyvenv.cfg", "bin/activate", "bin/tool", f"{SITE}/extra.pth"):
        assert (Path(layer).parent / name).read_bytes() == (source / name).read_bytes()


def test_the_layer_follows_changes_and_is_repaired(client, source):
    with ThreadPoolExecutor(4) as threads:
        (first,) = set(threads.map(lambda _: client.env(source, strict=True), range(4)))
    layer = Path(first)
    (source / "bin/activate.fish").unlink()
    write(source / "bin/tool", "#!/bin/sh\necho changed\n", 0o755)
    write(source / SITE / "added.py", "")
    (layer / "bin/python").unlink()

    assert client.env(source, strict=True) == first
    assert shell('"$1/bin/tool"; "$1/bin/python" -c "import added"', layer) == ["changed"]
    assert not os.path.lexists(layer / "bin/activate.fish")
    assert client.env(layer, strict=True) == first


def test_the_modes_in_the_layer_are_repaired(client, source):
    layer = Path(client.env(source, strict=True))
    modes = {
        name: (layer / name).stat().st_mode & 0o700 for name in ("bin/tool", "pyvenv.cfg", "bin")
    }
    for name, mode in zip(modes, (0o644, 0o200, 0o600), strict=True):
        (layer / name).chmod(mode)

    client.env(source, strict=True)

    assert {name: (layer / name).stat().st_mode & 0o700 for name in modes} == modes


def test_the_layer_is_removed_with_the_copy(node, client, source):
    layer = Path(client.env(source, strict=True))

    assert node.run("rm", "--force", source).returncode == 0
    assert not layer.parent.exists()


def test_a_conda_environment_is_relocated_by_its_package_records(client, tmp_path):
    prefix = tmp_path / "server/conda"
    install_python(prefix)
    install_tool(prefix)
    padded = f"{prefix}/ssl".ljust(259, "\0")
    write(prefix / "lib/libssl.so.3", f"\x7fELF\0{padded}\0next\0")
    (prefix / "lib/libssl.so").symlink_to("libssl.so.3")
    write(prefix / "lib/plugins/plugin.so", "\0")
    write(prefix / "etc/conda/activate.d/data.sh", f"export DATA={prefix}/share\n")
    paths = [
        {"_path": "lib/libssl.so.3", "sha256": "01", "sha256_in_prefix": "02"},
        {"_path": "etc/conda/activate.d/data.sh", "prefix_placeholder": "/opt/placeholder"},
        {"_path": "lib/plugins/plugin.so"},
        {"_path": "../outside", "prefix_placeholder": "/opt/placeholder"},
        {"_path": "removed", "prefix_placeholder": "/opt/placeholder"},
    ]
    write(prefix / "conda-meta/ssl-3.json", json.dumps({"paths_data": {"paths": paths}}))

    layer = client.env(prefix, strict=True)

    with moved_away(prefix.parent):
        assert shell('"$1/bin/tool"', layer)[0] == layer
        assert shell('. "$1"/etc/conda/activate.d/*; echo "$DATA"', layer) == [f"{layer}/share"]
    padded = f"{layer}/ssl".ljust(259, "\0")
    assert Path(layer, "lib/plugins/../libssl.so").read_text() == f"\x7fELF\0{padded}\0next\0"


@pytest.mark.parametrize("settings", ["include-system-site-packages = false", "home = {}/bin"])
def test_a_conda_environment_may_have_the_settings_of_a_venv(client, tmp_path, settings):
    prefix = tmp_path / "server/conda"
    install_python(prefix)
    install_tool(prefix)
    (prefix / "conda-meta").mkdir()
    write(prefix / "pyvenv.cfg", settings.format(prefix) + "\n")

    layer = client.env(prefix, strict=True)

    with moved_away(prefix.parent):
        assert shell('"$1/bin/tool"', layer)[:2] == [layer, f"{layer}/lib/{PYTHON}/os.py"]


def test_relative_path_entries_lead_where_they_do_at_the_source(client, source, tmp_path):
    write(source.parent / "src/beside.py", "")
    write(source / "inner/inside.py", "")
    write(source / "other/returning.py", "")
    entries = ["# ../../../../x", "../../../../src", "../../../inner", "../../../../venv/other"]
    write(source / SITE / "relative.pth", "\n".join(entries))
    load = "import beside as a, inside as b, returning as c\nfor m in a, b, c: print(m.__file__)"

    layer = client.env(source, strict=True)

    assert shell('"$1/bin/python" -B -c "$2"', layer, load) == [
        f"{tmp_path}/linked/src/beside.py",
        f"{layer}/inner/inside.py",
        f"{layer}/other/returning.py",
    ]


def test_relative_paths_lead_out_of_the_library_of_a_base_python(client, source):
    base = source.parent / "base"
    write(base / "share/table", "shared")
    write(base / "bin/helper", "program")
    read = """import os
for name in "share/table", "bin/helper":
    for resolve in str, os.path.normpath, os.path.realpath:
        print(open(resolve(os.path.dirname(os.__file__) + "/../../" + name)).read())"""

    layer = client.env(source, strict=True)

    assert shell('"$1/bin/python" -B -c "$2"', layer, read) == ["shared"] * 3 + ["program"] * 3


def test_of_a_prefix_with_other_content_only_the_python_is_cached(client, source):
    write(source.parent / "base/data/unrelated", "")

    layer = client.env(source, strict=True)

    with moved_away(source.parent):
        assert shell('"$1/bin/tool"', layer)[1] == f"{layer}/.base/lib/{PYTHON}/os.py"
    assert sorted(os.listdir(Path(layer).parents[1] / "base")) == ["bin", "lib"]


def test_a_shebang_that_an_earlier_release_stored_is_corrected(client, source):
    write(source / "bin/report", f"#!{source}/bin/perl\n", 0o755)
    stored = Path(client.env(source, strict=True), "bin/report")
    original = (stored.parents[2] / "bin/report").stat()
    boot = Path("/proc/sys/kernel/random/boot_id").read_bytes()
    mark = zlib.crc32(b"%d %d %s" % (original.st_ino, original.st_size, boot))
    stored.write_text("#!/usr/bin/env perl\n")
    os.utime(stored, ns=(0, original.st_mtime_ns + 2_000_000_000 + mark))

    client.env(source, strict=True)

    assert f"{stored.parent}/perl" in stored.read_text()


def test_a_script_that_depends_on_activation_is_named(client, source):
    write(source / "bin/odd", f"#!{source}/bin/lua -{'x' * 200}\n", 0o755)

    assert "'bin/odd' needs activation" in client.env(source, strict=True).reason


def test_a_venv_runs_from_the_layer_of_its_conda_base(client, source):
    base = source.parent / "base"
    (base / "conda-meta").mkdir()

    layer, base_layer = client.env(source, strict=True), client.env(base, strict=True)

    with moved_away(source.parent):
        assert shell('"$1/bin/tool"', layer)[:2] == [layer, f"{base_layer}/lib/{PYTHON}/os.py"]


@pytest.mark.parametrize("conda", [False, True])
def test_the_packages_of_a_base_python_are_copied_once_a_job_can_see_them(client, source, conda):
    base, seeing = source.parent / "base", source.parent / "seeing"
    write(base / SITE / "of_base.py", "")
    if conda:
        (base / "conda-meta").mkdir()
    shutil.copytree(source, seeing, symlinks=True)
    write(seeing / "pyvenv.cfg", f"home = {base}/bin\ninclude-system-site-packages = true\n")
    load = (
        f"import site, sys; site.addsitedir(sys.base_prefix + '/{SITE}');"
        "import os, of_base; print(os.path.realpath(of_base.__file__))"
    )

    def loaded(layer):
        return shell('"$1/bin/python" -B -c "$2"', layer, load)[0]

    isolated = client.env(source, strict=True)
    assert loaded(isolated) == str(base / SITE / "of_base.py")

    layer = client.env(seeing, strict=True, max_stale_s=3600)
    assert client.env(source, strict=True) == isolated

    with moved_away(source.parent):
        assert loaded(layer) == loaded(isolated) != str(base / SITE / "of_base.py")


def test_a_venv_leaves_the_packages_in_a_copy_of_its_whole_base_python(client, source):
    write(source.parent / "base" / SITE / "of_base.py", "")
    copy = client.get(source.parent / "base", strict=True)

    client.env(source, strict=True)

    with moved_away(source.parent):
        assert Path(copy, SITE, "of_base.py").is_file()


@pytest.mark.parametrize("site", [SITE, SITE_64])
def test_the_scan_of_a_prefetch_counts_until_a_package_is_installed(
    node, client, source, monkeypatch, site
):
    if site == SITE_64:
        separate_lib64(source)
    roots, scan, began_s = [], trees.scan_directory, time.time()
    os.utime(source / site, (1, 1))
    command = [*COMMAND, "run", "--prefetch", source, "--", "printenv", prefetched.VARIABLE]
    environ = {"SWARMCACHE_SOCKET": node.socket, "PATH": os.defpath}
    of_the_job = subprocess.check_output(command, env=environ, text=True)
    monkeypatch.setattr(trees, "scan_directory", lambda *a: roots.append(a[0].path) or scan(*a))

    def scans(value=of_the_job, **options):
        roots.clear()
        monkeypatch.setenv(prefetched.VARIABLE, value)
        client.env(source, strict=True, **options)
        return roots.count(bytes(source))

    assert scans() == 0
    assert scans(max_stale_s=0) == 1
    assert scans(prefetched.describe([bytes(source)], 0, began_s - prefetched.VALID_S)) == 1
    assert scans(prefetched.describe([bytes(source.parent)], began_s, time.time())) == 1
    write(source / site / "installed.py", "")
    assert scans() == 1


def test_a_failure_gives_the_original_path(node, source, tmp_path):
    without_daemon = swarmcache.Client(tmp_path / "no.sock").env(source)
    assert (without_daemon, without_daemon.cached) == (str(source), False)

    done = node.run("env", "--strict", source / "src")
    assert (done.returncode, done.stdout) == (3, b"%s/src\n" % bytes(source))
    assert b"neither pyvenv.cfg nor conda-meta; using the original path" in done.stderr

    shutil.rmtree(source.parent / "base")
    done = node.run("env", source)
    assert (done.returncode, done.stdout) == (0, bytes(source) + b"\n")
    assert b"does not exist on this node" in done.stderr

    done = node.run("env", tmp_path / "missing")
    assert (done.returncode, done.stdout) == (1, b"")


def test_a_name_cannot_forge_a_line_on_stderr(node, tmp_path):
    write(tmp_path / "env/conda-meta/a\x1b]0;title\x07\nswarmcache: forged.json", "{")

    (line,) = node.run("env", tmp_path / "env").stderr.splitlines()

    assert rb"a\x1b]0;title\x07\nswarmcache: forged.json" in line


def test_only_whole_prefixes_are_replaced():
    relocation = Relocation([b"/nfs/env"], b"/local/nfs/env/layer")

    relocated = relocation.text(b"/nfs/env:-L/nfs/env/lib /nfs/env2 /old/nfs/env '/nfs/env'")

    assert relocated == b"N:-LN/lib /nfs/env2 /old/nfs/env 'N'".replace(
        b"N", b"/local/nfs/env/layer"
    )


def test_a_binary_string_without_padding_is_left_alone():
    content = b"\0/nfs/env/lib\0\0\0next\0/nfs/env"

    assert Relocation([b"/nfs/env"], b"/local/nfs/env").binary(content) == content


@pytest.mark.parametrize("new", [b"/a b/env", b"/DOMAIN\\user/env", b"/a:b/env", b"/$x/env"])
def test_a_path_that_would_need_quotes_is_refused(new):
    with pytest.raises(ValueError, match="cannot be relocated"):
        Relocation([b"/nfs/env"], new)


def test_a_long_shebang_keeps_arguments_and_encoding(tmp_path):
    new = tmp_path / ("x" * 250)
    (new / "bin").mkdir(parents=True)
    (new / "bin/python").symlink_to(sys.executable)
    script = b"#!/env/bin/python -O\n# coding: latin-1\nprint(ord('\xe9'), __debug__)\n"
    write(tmp_path / "tool", Relocation([b"/env"], bytes(new)).text(script), 0o755)

    assert shell('"$1" 2>&1', tmp_path / "tool") == ["233 False"]


def wheel(directory, name, version, files):
    info = f"{name}-{version}.dist-info"
    files = files | {
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n",
        f"{info}/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        f"{info}/entry_points.txt": f"[console_scripts]\n{name} = {name}:main\n",
    }
    files[f"{info}/RECORD"] = "".join(f"{each},,\n" for each in [*files, f"{info}/RECORD"])
    path = directory / f"{name}-{version}-py3-none-any.whl"
    with zipfile.ZipFile(path, "w") as archive:
        for each, content in files.items():
            archive.writestr(each, content)
    return path


def pip_install(prefix, *wheels):
    """With the pip of the tests, since a venv with its own takes seconds to make and cache."""
    options = ["--isolated", "install", "--no-index", "--no-cache-dir", "--upgrade", "--quiet"]
    pip = importlib.util.find_spec("pip").submodule_search_locations[0]
    subprocess.run([f"{prefix}/bin/python", pip, *options, *wheels], check=True)


def packages(prefix):
    site = Path(prefix, SITE)
    return {
        os.path.relpath(path, site): path.read_bytes()
        for parent, _, names in os.walk(site, followlinks=True)
        for path in (Path(parent, name) for name in names)
        if "__pycache__" not in path.parts and path.suffix != ".pth"
    }


@pytest.mark.parametrize("relocated_pth", [False, True])
def test_what_a_job_has_installed_with_pip_is_gone_for_the_next(client, tmp_path, relocated_pth):
    """With a relocated file, site-packages is a real directory of the layer."""
    prefix = tmp_path / "venv"
    venv.create(prefix, symlinks=True)
    with zipfile.ZipFile(wheel(tmp_path, "lib", 1, {"lib/__init__.py": "", "lib/a.py": ""})) as old:
        old.extractall(prefix / SITE)
    if relocated_pth:
        write(prefix / SITE / "extra.pth", f"{prefix}/src\n")
    printed = client.env(prefix, strict=True)
    upgrade = wheel(tmp_path, "lib", 2, {"lib/__init__.py": "two = 2", "lib/a/__init__.py": ""})
    pip_install(printed, upgrade, wheel(tmp_path, "new", 1, {"new/__init__.py": ""}))
    assert packages(printed) != packages(prefix)

    repaired = client.env(prefix)

    assert repaired == printed and "lib-2, new-1" in repaired.reason
    assert packages(printed) == packages(prefix)
    assert not any(Path(printed, each).exists() for each in ("bin/new", f"{SITE}/new"))
    assert client.env(prefix).reason == ""


def test_an_older_state_keeps_a_package_that_the_source_has_lost_but_not_a_jobs(client, source):
    write(source / SITE / "old-1.dist-info/RECORD", "package.py,,\n")
    layer = client.env(source, strict=True)
    shutil.rmtree(source / SITE / "old-1.dist-info")
    (source / SITE / "package.py").unlink()
    before = packages(layer)

    assert client.env(source, max_stale_s=3600).reason == ""
    assert packages(layer) == before

    write(Path(layer, SITE, "new/__init__.py"), "")
    write(Path(layer, SITE, "new-1.dist-info/RECORD"), "new/__init__.py,,\npackage.py,,\n")

    assert client.env(source, max_stale_s=3600).reason.startswith("removed new-1, which")
    assert packages(layer) == before


def test_a_separate_lib64_is_relocated_and_cleaned_like_lib(client, source, tmp_path):
    separate_lib64(source)
    (source.parent / "beside").mkdir()
    write(source / SITE_64 / "paths.pth", f"{source}/src\n../../../../beside\n")
    write(source / SITE_64 / "__editable___finder.py", f"PATH = '{source}/src'\n")
    layer = client.env(source, strict=True)
    site = Path(layer, SITE_64)
    write(site / "new/__init__.py", "")
    write(site / "new-1.dist-info/RECORD", "new/__init__.py,,\n")

    assert "removed new-1," in client.env(source).reason

    assert not (site / "new").exists()
    assert (site / "paths.pth").read_text().split() == [f"{layer}/src", f"{tmp_path}/linked/beside"]
    assert (site / "__editable___finder.py").read_text() == f"PATH = '{layer}/src'\n"


def test_a_deeply_nested_conda_record_gives_the_original_path(client, tmp_path):
    write(tmp_path / "env/conda-meta/a.json", '{"x":' + "[" * 500_000 + "]" * 500_000 + "}")

    answer = client.env(tmp_path / "env")

    assert not answer.cached and "conda-meta/a.json" in answer.reason


PLACEHOLDER = ("/build/_h_env" + "_placehold" * 30)[:255]


def pack(prefix, top=".", name="my env.tar"):
    with tarfile.open(archive := prefix.parents[1] / name, "w") as tar:
        tar.add(prefix, top)
    shutil.rmtree(prefix)
    return archive


def conda_packed(tmp_path):
    """An environment in the form that conda-pack gives it."""
    prefix = tmp_path / "server/conda"
    install_python(prefix)
    install_tool(prefix)
    (prefix / "conda-meta").mkdir()
    write(prefix / "bin/tool", f"#!/usr/bin/env python\n{TOOL}", 0o755)
    write(prefix / SITE / "package.py", f"DATA = '{PLACEHOLDER}/share'")
    write(prefix / "lib/libssl.so", f"\0{PLACEHOLDER}/ssl\0next")
    os.link(prefix / "lib/libssl.so", prefix / "lib/libssl.so.3")
    records = [
        (f"{SITE}/extra.pth", str(prefix), "text"),
        (f"{SITE}/package.py", PLACEHOLDER, "text"),
        ("lib/libssl.so", PLACEHOLDER, "binary"),
        ("lib/libssl.so.3", PLACEHOLDER, "binary"),
        ("../../outside", PLACEHOLDER, "text"),
    ]
    listed = ",\n".join(map(repr, records))
    script = f"#!/usr/bin/env python\n_prefix_records = [\n{listed}\n]\nraise SystemExit(1)\n"
    write(prefix / "bin/conda-unpack", script, 0o755)
    return prefix


@pytest.mark.parametrize("mode", ["TIMESTAMP", "CHECKED_HASH"])
def test_a_packed_conda_environment_is_finished_once_for_all_jobs(client, tmp_path, mode):
    prefix = conda_packed(tmp_path)
    bytecode = prefix / SITE / f"__pycache__/package.{sys.implementation.cache_tag}.pyc"
    mode = py_compile.PycInvalidationMode[mode]
    py_compile.compile(prefix / SITE / "package.py", bytecode, invalidation_mode=mode)
    archive = pack(prefix)
    plain = Path(client.extract(archive))

    with ThreadPoolExecutor(3) as threads:
        (layer,) = set(threads.map(client.env, [archive] * 3))

    job = """cd "$1/bin"; ./conda-unpack; ./python -c 'import package; print(package.DATA)'"""
    assert shell(job, layer) == [f"{layer}/share"]
    assert [each[: len(layer)] for each in shell('"$1/bin/tool"', layer)[:4]] == [layer] * 4
    library = Path(layer, "lib/libssl.so.3").resolve()
    assert library.read_text() == f"\0{layer}/ssl".ljust(260, "\0") + "\0next"
    assert not library.stat().st_mode & 0o222
    assert client.env(archive) == layer
    assert PLACEHOLDER in (plain / "lib/libssl.so").read_text()


@pytest.mark.parametrize("packed", [False, True])
def test_the_prompt_keeps_the_name_of_a_venv(client, source, packed):
    with open(source / "bin/activate", "a") as script:  # as uv and virtualenv do
        script.write('VIRTUAL_ENV_PROMPT=$(basename "$VIRTUAL_ENV")\n')

    layer = client.env(pack(source) if packed else source)

    assert shell('source "$1/bin/activate"; echo "$VIRTUAL_ENV_PROMPT"', layer) == ["venv"]


def test_a_name_in_a_prompt_is_not_executed():
    script = with_prompt(b"bin/activate", b'basename "$VIRTUAL_ENV"', "-é '$(id)`id`\n".encode())

    assert shell(os.fsdecode(script)) == ["-é ___id__id__"]


@pytest.mark.parametrize("name", ["bin/python", "pyvenv.cfg", "../requirements.txt"])
def test_a_file_that_is_no_archive_is_answered_with_what_is_expected(client, source, name):
    write(source.parent / "requirements.txt", "torch\n")

    with pytest.raises(NotCached, match="expected the directory of an environment") as refused:
        client.env(os.path.normpath(source / name))

    assert str(refused.value).endswith(f"name '{source}' instead") == (".." not in name)


def test_a_packed_venv_runs_from_a_cached_base_python(node, client, source):
    archive = pack(source, "envs/train")
    assert node.run("get", "--extract", archive).returncode == 0

    layer = client.env(archive)

    with moved_away(source.parent):
        paths = shell('source "$1/bin/activate"; tool', layer)[:4]
    assert [each[: len(layer)] for each in paths] == [layer] * 4


def test_relative_entries_out_of_a_packed_venv_are_anchored_or_named(client, source):
    write(source.parent / "beside.zip", "")
    entries = [f"../../../../{name}" for name in ("beside.zip", "notes.txt", "gone")]
    write(source / SITE / "out.pth", "\n".join(entries))
    archive = pack(source, "project/venv")
    with tarfile.open(archive, "a") as tar:
        tar.addfile(tarfile.TarInfo("project/notes.txt"))

    layer = client.env(archive)

    paths = shell(""" "$1/bin/python" -c 'import sys; print(*sys.path, sep="\\n")' """, layer)
    assert source.parent / "beside.zip" in [Path(each).resolve() for each in paths]
    assert str(Path(layer).parent / "project/notes.txt") in paths
    for reason in (layer.reason, client.env(archive).reason):
        assert [each for each in entries if repr(each) in reason] == entries[2:]


def test_the_next_job_does_not_get_the_changes_of_a_packed_environment(client, source):
    write(source / ".swarmcache-env/bin/python", "of a copy that was packed")
    write(source / SITE / "own-1.dist-info/RECORD", "package.py,,\n")
    archive = pack(source)
    layer = client.env(archive)
    write(Path(layer, SITE, "new/__init__.py"), "")
    write(Path(layer, SITE, "new-1.dist-info/RECORD"), "new/__init__.py,,\npackage.py,,\n")

    repaired = client.env(archive)

    assert repaired == layer and repaired.reason.startswith("removed new-1, which")
    assert sorted(packages(layer)) == ["own-1.dist-info/RECORD", "package.py"]
    Path(layer, SITE, "package.py").unlink()
    assert Path(client.env(archive), SITE, "package.py").exists()


@pytest.mark.parametrize(
    ("name", "content", "cause"),
    [
        (
            "bin/conda-unpack",
            "_prefix_records = [\n('lib/a.so', '/short', 'binary')\n]",
            b"'lib/a.so' has room for a prefix of 6 bytes",
        ),
        ("bin/conda-unpack", "", b"unknown format"),
        (
            "conda-meta/a.json",
            '{"paths_data": {"paths": [{"_path": "a", "prefix_placeholder": "/p"}]}}',
            b"pack it with conda-pack",
        ),
        ("data", "", b"use get --extract"),
    ],
)
def test_an_archive_that_cannot_be_finished_leaves_nothing(node, tmp_path, name, content, cause):
    write(tmp_path / "server/env" / name, content)
    if name != "data":
        (tmp_path / "server/env/conda-meta").mkdir(exist_ok=True)
    archive = pack(tmp_path / "server/env", name="refused.tar")

    done = node.run("env", archive)

    assert (done.returncode, done.stdout) == (1, b"")
    assert cause in done.stderr and done.stderr.count(b"\n") == 1
    assert not list(node.cache_dir.glob("*/.swarmcache-private/refused.tar-*"))
