"""Constants of Linux that a Python lacks if it was built against old C headers, as conda's are.

The values are those of the kernel's generic headers, which x86-64, aarch64 and ppc64le use. ruff
forbids the standard library's names for them.
"""

import os

O_PATH = 0o10000000
O_TMPFILE = 0o20000000 | os.O_DIRECTORY  # O_DIRECTORY differs between these architectures
MAXSYMLINKS = 40  # the most symbolic links in one path lookup; no Python has it

CLOCK_BOOTTIME = 7

TCP_USER_TIMEOUT = 18
TCP_NOTSENT_LOWAT = 25
PATH_MAX = 4096  # linux/limits.h: the bytes of a path, with the closing NUL
