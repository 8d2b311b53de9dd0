"""Users for tests. The daemon names a user without an account by number, as it does ANN and BEN."""

from __future__ import annotations

import os
import pwd
from itertools import count, islice


def _has_no_account(uid: int) -> bool:
    try:
        pwd.getpwuid(uid)
    except KeyError:
        return True
    return False


def _is_stranger(uid: int) -> bool:
    return uid != os.getuid() and _has_no_account(uid)


ANN, BEN = islice(filter(_is_stranger, count(1001)), 2)
# In a container, the user who runs the tests may have no account either.
OWN_NAME = str(os.getuid()) if _has_no_account(os.getuid()) else pwd.getpwuid(os.getuid()).pw_name
