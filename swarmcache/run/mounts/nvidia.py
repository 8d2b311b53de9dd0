"""Has NVIDIA's helper create the device files that are missing, as they are after a reboot.

CUDA would call the helper itself, but that is a setuid program, and has no privileges in a user
namespace. The options follow the helper's source code. No GPU has tested them.
"""

from __future__ import annotations

import glob
import os
import re
import shutil
import subprocess
from pathlib import Path

_DEVICES = "/dev"
_GPUS = "/proc/driver/nvidia/gpus"  # exists once the driver is loaded
_CONTROL_MINOR = "255"


def create_devices() -> None:
    """Do nothing on a node without the helper, which comes with the driver. Raises OSError."""
    helper = shutil.which("nvidia-modprobe")
    if helper is None:
        return

    # This loads the driver too, if the node has a GPU. With -u, the helper makes no other devices.
    if not os.path.exists(f"{_DEVICES}/nvidia-uvm"):
        _call(helper, "-u", "-c=0")

    names = {minor: f"nvidia{minor}" for minor in _minors_of_gpus()}
    if names:
        names[_CONTROL_MINOR] = "nvidiactl"
    missing = [minor for minor, name in names.items() if not os.path.exists(f"{_DEVICES}/{name}")]
    if missing:
        _call(helper, *(f"-c={minor}" for minor in missing))


def _minors_of_gpus() -> list[str]:
    """The minor device numbers of the GPUs that the driver has found."""
    texts = (Path(path).read_text() for path in sorted(glob.glob(f"{_GPUS}/*/information")))
    return re.findall(r"^Device Minor:\s*(\d+)", "".join(texts), re.MULTILINE)


def _call(*command: str) -> None:
    """A failure is normal on a node without a GPU. On others, CUDA reports what it lacks."""
    nowhere = subprocess.DEVNULL
    subprocess.call(command, stdin=nowhere, stdout=nowhere, stderr=nowhere)
