"""The table of the copies that jobs have got."""

from hypothesis import example, given
from hypothesis import strategies as st

from swarmcache.engine.logic import claims
from swarmcache.engine.logic.claims import ClaimTable, Job

JOBS = [Job(1, "17"), Job(1, session=17), Job(2, "17")]
KEYS = [b"/a", b"/a/b", b"/c"]
steps = st.tuples(
    st.sampled_from(["add", "release", "rest", "run", "end"]),
    st.sampled_from(JOBS),
    st.sampled_from(KEYS),
)


@given(st.lists(steps))
@example([("add", JOBS[0], KEYS[0]), ("rest", JOBS[0], KEYS[0])])
def test_the_table_agrees_with_a_set_of_claims_and_reports_each_change(history):
    table, model, resting = ClaimTable(), set(), set()
    for verb, job, key in history:
        counted = {claim for claim in model if claim[0] not in resting}
        table.changed.clear()
        revision = table.revision
        if verb == "add":
            assert table.add(job, [key, key], ()) == ([] if (job, key) in model else [key])
            model.add((job, key))
            resting.discard(job)
        elif verb == "release":
            assert table.release(key, job.__eq__) == ((job, key) in model)
            model.discard((job, key))
        elif verb == "end":
            table.end(job)
            model = {claim for claim in model if claim[0] != job}
        else:
            table.note_running([job], {job} if verb == "run" else set())
            resting = resting - {job} if verb == "run" else resting | {job}

        table.check()
        assert {(each, key) for key in KEYS for each in table.jobs_on(key)} == model
        now_counted = {claim for claim in model if claim[0] in table.running}
        assert now_counted == {claim for claim in model if claim[0] not in resting}
        assert {key for _, key in counted ^ now_counted} <= table.changed
        assert table.revision > revision or counted == now_counted


def test_beyond_the_limit_only_the_users_oldest_resting_jobs_lose_their_claims(monkeypatch):
    monkeypatch.setattr(claims, "CLAIMS_MAX", 4)
    table = ClaimTable()
    running, older, newer, others = Job(1, "a"), Job(1, "b"), Job(1, "c"), Job(2, "d")
    for job in others, running, older, newer:
        table.add(job, [b"/x", b"/y"], ())
    table.note_running([others, older, newer], set())

    assert table.trim(1)
    assert not table.trim(1)
    assert table.jobs_on(b"/x") == [others, running, newer]

    table.add(running, [b"/%d" % number for number in range(5)], ())
    assert table.trim(1)
    assert (table.jobs_on(b"/x"), len(table.keys[running])) == ([others, running], 7)


def test_a_release_ends_the_claims_of_all_chosen_jobs_on_one_key():
    table = ClaimTable()
    for job in JOBS:
        table.add(job, KEYS, ())
    table.changed.clear()
    revision = table.revision

    assert table.release(b"/a", lambda job: job.uid == 1)

    table.check()
    assert (table.jobs_on(b"/a"), table.jobs_on(b"/c")) == (JOBS[2:], JOBS)
    assert table.changed == {b"/a"}
    assert table.revision > revision
