from swarmcache.engine.logic.node.recent_fallbacks import RECENT_S, RecentFallbacks


def test_a_fallback_is_reported_for_an_hour():
    recent = RecentFallbacks()
    recent.add("timeout", 1, 0.0)
    recent.add("no_space", 2, 10.0)
    recent.add("no_space", 3, 600.0)

    assert recent.counts(RECENT_S) == {"timeout": 1, "no_space": 5}
    assert recent.counts(RECENT_S + 60) == {"no_space": 3}
    assert recent.counts(RECENT_S + 601) == {}
