"""The nodes that a restarted tracker waits for."""

from swarmcache.engine.logic.tracker.events import JournalNode
from swarmcache.engine.logic.tracker.roster import LOST_KEPT_S, Roster


def test_a_node_stays_listed_until_it_has_been_lost_for_a_while():
    roster, effects = Roster(["absent", "back"], 0.0), []
    for node in ("back", "new", "new"):
        roster.registered(node, effects)
    roster.lost("new", 10.0)
    roster.tick(LOST_KEPT_S, effects)
    assert effects == [JournalNode("new", listed=True)]

    roster.tick(LOST_KEPT_S + 10.0, effects)
    assert effects[1:] == [JournalNode("absent", listed=False)]

    roster.tick(10 * LOST_KEPT_S, effects)
    assert effects[2:] == [JournalNode("new", listed=False)]
    roster.check()
