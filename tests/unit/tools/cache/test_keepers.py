"""Whom ``ls`` names as the keepers of a copy."""

import os

import pytest

from swarmcache.engine.layout.user_tree import User
from swarmcache.engine.logic.claims import Job
from swarmcache.engine.logic.pin_owners import OWNER_MIN
from swarmcache.engine.wire.local import Keeper
from swarmcache.store.logic.reasons import Stay
from swarmcache.tools.cache.keepers import KEEPERS_MAX, keepers_of
from tests.support.users import ANN, BEN, OWN_NAME

ADMIN, READER = User(os.geteuid(), OWN_NAME), User(ANN, str(ANN))
ANOTHER = Keeper("another user")


def test_only_an_admin_sees_the_jobs_and_processes_of_other_users():
    stay = Stay(claimed_by={Job(ANN, "7")}, held_by={Job(BEN, session=8)}, pinned_by={BEN})
    anns, bens = Keeper("job", "7", str(ANN)), Keeper("session", "8", str(BEN))
    process = Keeper("process", str(os.getpid()), OWN_NAME)

    assert keepers_of(stay, os.getpid(), ADMIN, {}) == [anns, bens, process]
    assert keepers_of(stay, os.getpid(), READER, {}) == [anns, ANOTHER]
    assert keepers_of(Stay(), os.getpid(), READER, {}) == [ANOTHER]


@pytest.mark.parametrize(
    ("owners", "shown"), [([ANN], []), ([ANN, BEN], [ANOTHER]), ([OWNER_MIN], [])]
)
def test_a_pin_of_another_user_has_no_name(owners, shown):
    assert keepers_of(Stay(pinned_by=dict.fromkeys(owners).keys()), None, READER, {}) == shown


def test_an_ended_process_and_most_of_an_array_are_left_out():
    array = Stay(claimed_by={Job(ANN, f"7_{task}") for task in range(400)})

    assert len(keepers_of(array, None, READER, {})) == KEEPERS_MAX
    assert keepers_of(Stay(), 1 << 30, ADMIN, {}) == []


def test_a_claim_is_named_with_a_process_of_its_job_but_not_to_other_users():
    anns, bens = Job(ANN, "7"), Job(BEN, "8")

    keepers = keepers_of(Stay(claimed_by={anns, bens}), None, READER, {anns: 70, bens: 80})

    assert keepers == [Keeper("job", "7", str(ANN), 70), ANOTHER]
    assert keepers_of(Stay(held_by={anns}), None, READER, {anns: 70})[0].pid == 0
