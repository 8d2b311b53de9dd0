"""User ids for tests. They have no account, so the daemon names their directories by number."""

from __future__ import annotations

import pwd
from itertools import count, islice


def _has_no_account(uid: int) -> bool:
    try:
        pwd.getpwuid(uid)
    except KeyError:
        return True
    return False


ANN, BEN = islice(filter(_has_no_account, count(1001)), 2)
