"""Installs the ``swarmcache`` script into a venv, without pip."""

import shutil
import sys
import sysconfig
import venv

from tests.support.local_daemons import PACKAGE_PARENT


def install(prefix, *, editable=False):
    """Lay out a venv as pip does. Its dependencies come from this one, through a .pth file."""
    venv.create(prefix, symlinks=True)
    packages = prefix / "lib/python{}.{}/site-packages".format(*sys.version_info)
    (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
    if editable:
        (packages / "_swarmcache.pth").write_text(str(PACKAGE_PARENT))
    else:
        (packages / "swarmcache").symlink_to(PACKAGE_PARENT / "swarmcache")
    return shutil.copy(PACKAGE_PARENT / "bin/swarmcache", prefix / "bin")
