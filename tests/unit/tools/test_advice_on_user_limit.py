"""What ``setup`` and ``doctor`` say about ``cache.max_usage_per_user``."""

import os
import re
from collections import Counter

from swarmcache.engine.config import load
from swarmcache.engine.daemon.upkeep.shortages import Room, explain
from swarmcache.errors import ReasonCode
from swarmcache.tools.setup.settings import TEXT
from swarmcache.values.usage import Use


def test_the_limit_that_setup_suggests_is_below_that_of_the_cache(tmp_path):
    [line] = re.findall(r"^# (max_usage_per_user = .*)$", TEXT, re.MULTILINE)
    file = tmp_path / "config.toml"
    file.write_text(f"[cache]\n{line}\n")

    cache = load({}, {}, file, os.getuid()).cache

    assert 2 * cache.max_usage_per_user.resolve_bytes(1000) == cache.max_usage.resolve_bytes(1000)


def test_a_full_cache_is_not_blamed_on_a_limit_that_works():
    room = Room(Counter({("ann", Use.CLAIMED): 100}), min_free_binds=False, refused={"ben"})

    shortage = explain({ReasonCode.NO_SPACE: 1, ReasonCode.USER_LIMIT: 1}, room)

    assert shortage["remedy"] == "raise cache.max_usage"
