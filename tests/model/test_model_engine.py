"""The machinery of the models: the orders of racing calls, open choices, and shrinking."""

import runpy

import pytest

from corgi.client.admin.queues import Queues
from model import shrinking
from model.jobs.administration import CreateGroup, Pause, Resume
from model.jobs.consuming import Finish, StartWorker
from model.jobs.publishing import Publish
from model.jobs.run import JobRun
from model.known_failures import is_triggered
from model.runs import Program
from model.states import ANY_RESULT, UNKNOWN_OUTCOME, Mismatch, PossibleStates, Refusal, State, either, expect
from model.steps import Step, Together


class Register(State, kw_only=True):
    value: int = 0


class Swap(Step):
    value: int

    def apply(self, state):
        previous = state.value
        state.value = self.value
        return previous


class MaySet(Step):
    def apply(self, state):
        state.value = either() + 2 * either()
        return ANY_RESULT


@pytest.fixture
def states():
    return PossibleStates(Register(features=frozenset(), partitions=1), lambda: 0.0)


def values(states):
    return {state.value for state in states}


@pytest.mark.parametrize(
    ("results", "possible"), [((0, 1), {2}), ((2, 0), {1}), ((0, UNKNOWN_OUTCOME), {1, 2}), ((2, ANY_RESULT), {1})]
)
def test_results_select_the_orders_of_racing_calls(states, results, possible):
    states.begin([Swap(1), Swap(2)])
    states.end(results)
    assert values(states) == possible


def test_results_that_fit_no_order_fail(states):
    states.begin([Swap(1), Swap(2)])
    with pytest.raises(Mismatch, match="wrong result of Swap and Swap"):
        states.end((0, 0))


def test_call_that_was_seen_to_take_effect_is_not_undone(states):
    states.begin([Swap(1)])
    states.observe(lambda state: expect("value", state.value, 1))
    with pytest.raises(Mismatch, match="wrong value"):
        states.observe(lambda state: expect("value", state.value, 0))


def test_open_choices_last_until_an_observation(states):
    states.begin([MaySet()])
    states.end([None])
    assert values(states) == {0, 1, 2, 3}
    states.observe(lambda state: expect("parity", state.value % 2, 1))
    assert values(states) == {1, 3}


def test_unexpected_refusal_fails(states):
    states.begin([MaySet()])
    with pytest.raises(Mismatch):
        states.end([Refusal("overloaded")])


@pytest.mark.long
def test_replay_repeats_a_random_program():
    run = JobRun.explore(3, is_triggered, length=20, forced=("During", "Together"))
    assert JobRun.replay(run.executed).transcript == run.transcript


@pytest.mark.extended
def test_failure_shrinks_to_a_test_that_can_be_pasted(monkeypatch, tmp_path):
    async def do_nothing(*arguments, **options):
        pass

    with monkeypatch.context() as patch:
        patch.setattr(Queues, "resume", do_nothing)
        steps = CreateGroup(), Publish(1), Pause("b"), StartWorker(2), Together(Publish(3), Resume("b")), Finish(1)
        run = JobRun.replay(Program(features=frozenset(["keyless"]), steps=steps))
        shrunk = shrinking.shrink(run)
        assert shrunk.executed == Program(steps=(CreateGroup(), Pause("b"), Resume("b")))
        path = tmp_path / "pasted.py"
        path.write_text(shrinking.as_test(shrunk), encoding="utf-8")
        [test] = [value for name, value in runpy.run_path(str(path)).items() if name.startswith("test_")]
        with pytest.raises(Mismatch, match=run.failure.rule):
            test()
    test()
