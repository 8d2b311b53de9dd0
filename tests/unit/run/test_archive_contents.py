"""Which directories the code archive takes its modules from."""

import sys

import pytest

from swarmcache.run import code_archive
from swarmcache.run.archiving import contents


@pytest.mark.parametrize(("own", "other"), [("lib", "lib64"), ("lib64", "lib")])
def test_packages_are_archived_from_both_libraries(tmp_path, monkeypatch, own, other):
    sites = [tmp_path / name / "python3/site-packages" for name in (own, other, "unrelated")]
    for site in sites:
        site.mkdir(parents=True)
    monkeypatch.setattr(sys, "path", [*map(str, sites), *sys.path])
    monkeypatch.setattr(code_archive, "SITE_DIRECTORY", str(sites[0]))
    monkeypatch.setattr(code_archive, "is_on_file_server", lambda path: str(tmp_path) in path)

    assert contents._archived_roots() == [str(sites[0]), str(sites[1])]
