"""When a node fetches its inputs, and when it switches the job to them."""

import random
from dataclasses import dataclass

import pytest

from swarmcache.run.logic import rounds
from swarmcache.system.logic.time_passed import TimePassed


@dataclass(frozen=True)
class Input:
    name: str
    is_awaited: bool = True
    is_exposed: bool = True


def play(inputs, fails=lambda _: False, job_starts=lambda: False, is_last=lambda: False, bulky=""):
    """Drive the machine to its end, and return its effects. Upper-case names are directories."""
    machine = rounds.Rounds(inputs)
    events, effects = [rounds.Began()], []
    now_s, job_runs, guarded = 0.0, False, False
    while not machine.is_done:
        if not events:
            now_s = machine.wake_at_s()
            assert machine.handle(TimePassed(), now_s - 0.1) == []
            events.append(TimePassed())
        if job_starts():
            job_runs = True
            machine.handle(rounds.JobStarted(), now_s)
        for effect in machine.handle(events.pop(0), now_s):
            effects.append((now_s, effect))
            match effect:
                case rounds.StartRound(batch, guarded, True) if batch[0].name in bulky:
                    events += [rounds.Postponed(batch), rounds.RequestsEnded()]
                case rounds.StartRound(batch, guarded):
                    events += [
                        rounds.FellBack([one]) if fails(one) else rounds.Arrived([one], is_last())
                        for one in batch
                    ]
                    events.append(rounds.RequestsEnded())
                case rounds.Switch([switched], last):
                    assert guarded or not (job_runs and switched.is_exposed)
                    events += [rounds.Switched()] * last
                case rounds.CloseRound():
                    events.append(rounds.RoundClosed(had_new_problems=False))
                case rounds.ReportReady():
                    job_runs = True
                    events.append(rounds.ReadyReported([i for i in inputs if i.name.isupper()]))
        machine.check()
    return effects


def names_in(effects, kind):
    return [
        (at_s, "".join(wanted.name for wanted in effect.inputs))
        for at_s, effect in effects
        if isinstance(effect, kind)
    ]


def test_late_directories_come_one_by_one_and_late_files_together():
    effects = play([Input(name, is_awaited=name == "e") for name in "ABcdeF"])

    assert [names for _, names in names_in(effects, rounds.StartRound)] == [*"eAB", "cd", "F"]


def test_late_inputs_that_may_not_fit_share_the_last_round():
    effects = play([Input(name, is_awaited=False) for name in "ABC"], bulky="AC")

    assert [names for _, names in names_in(effects, rounds.StartRound)] == ["", *"ABC", "AC"]


def test_only_what_fell_back_is_retried_with_backoff():
    failures = iter([True, True, True, False])

    effects = play([Input("a"), Input("b")], lambda wanted: wanted.name == "b" and next(failures))

    assert names_in(effects, rounds.StartRound) == [(0, "ab"), (1, "b"), (3, "b"), (7, "b")]
    assert effects[-1] == (7, rounds.ReportRecovery())


@pytest.mark.parametrize("seed", range(3))
def test_each_input_is_switched_once_and_never_unguarded_under_a_running_job(seed):
    rng = random.Random(seed)

    def sometimes(*_):
        return rng.random() < 0.3

    for _ in range(100):
        inputs = [Input(name, not sometimes(), not sometimes()) for name in "ABcde"]

        effects = play(inputs, sometimes, sometimes, sometimes)

        assert sorted(names for _, names in names_in(effects, rounds.Switch)) == [*"ABcde"]
        assert sum(isinstance(effect, rounds.ReportReady) for _, effect in effects) == 1
