"""The deadlines under which a client reads packs."""

import math

from swarmcache.directories.logic import grants
from swarmcache.directories.logic.grants import GRANT_S, SILENCE_MAX_S, TICK_S
from swarmcache.engine.logic.node.writes import WRITE_OVERRUN_S
from swarmcache.engine.logic.waits import UNRESPONSIVE_S
from swarmcache.errors import LeaseExpired, SourceFailed

AHEAD_S = 500.0  # of the client's clock


class Session:
    """One read, task 1 under lease 7, which lasts until ``lease_until_s``."""

    def __init__(self, lease_until_s=math.inf):
        self.now_s, self.effects = 0.0, []
        self.machine = grants.Grants(lambda _, at_s: at_s < lease_until_s, AHEAD_S, 0.0)
        self.apply(grants.ReadWanted(1, 7))

    def apply(self, event):
        self.effects += [(self.now_s, each) for each in self.machine.handle(event, self.now_s)]
        self.machine.check()

    def run(self, until_s, *, alive=False):
        while (at_s := self.machine.wake_at_s()) is not None and at_s <= until_s:
            self.now_s = at_s
            self.apply(grants.TickDue())
            if alive:
                self.apply(grants.ClientAlive(at_s + AHEAD_S, 0))

    def of(self, kind):
        return [(at_s, each) for at_s, each in self.effects if isinstance(each, kind)]

    def deadlines(self):
        ticks = [each.leases[1] for _, each in self.of(grants.SendTick) if 1 in each.leases]
        return [self.of(grants.StartRead)[0][1].until_s, *ticks]


def test_a_grant_ends_before_its_lease_and_the_read_only_with_the_reply():
    session = Session(lease_until_s=2.1)
    session.run(20.0, alive=True)

    *extended, last = session.deadlines()
    assert (max(extended), last) == (AHEAD_S + 2.0, None)
    assert not session.of(grants.ReadEnded)
    session.apply(grants.ClientReplied(1))
    assert session.of(grants.ReadEnded) == [(20.0, grants.ReadEnded(1))]


def test_a_silent_client_loses_its_lease_after_its_last_deadline_and_then_its_session():
    session = Session()
    session.run(60.0)

    [(ended_s, ended)] = session.of(grants.ReadEnded)
    assert isinstance(ended.error, LeaseExpired)
    assert ended_s == session.deadlines()[-2] - AHEAD_S + WRITE_OVERRUN_S > UNRESPONSIVE_S
    assert [at_s for at_s, _ in session.of(grants.CloseSession)] == [SILENCE_MAX_S]
    assert session.machine.wake_at_s() is None


def test_the_end_of_a_session_frees_the_slot_at_once_only_if_the_client_has_left():
    for by_client, expected_s in ((True, 0.0), (False, GRANT_S + WRITE_OVERRUN_S)):
        session = Session()
        session.apply(grants.SessionEnded(by_client))
        session.run(60.0)

        [(ended_s, ended)] = session.of(grants.ReadEnded)
        assert (ended_s, type(ended.error)) == (expected_s, SourceFailed)


def test_only_a_new_step_is_progress_and_it_counts_for_all_packs():
    session = Session()
    session.apply(grants.ReadWanted(2, 8))
    session.run(TICK_S, alive=True)
    for _ in range(2):
        session.apply(grants.ClientAlive(AHEAD_S, 1))

    assert [each.lease_ids for _, each in session.of(grants.NoteProgress)] == [[7, 8]]
