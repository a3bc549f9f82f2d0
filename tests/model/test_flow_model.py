"""Flows follow their rules through faults, and are deleted afterwards."""

import pytest

from model import known_failures, shrinking
from model.flows.run import FlowRun
from model.flows.steps import Cancel, Pause, RetryChildrenFirst, RetryLetters, SendLate, Submit, WeekWithoutWorkers
from model.steps import Fault

pytestmark = pytest.mark.long

STEP = ("step", 0, 0)
WAIT = ("wait", None, False)
FAILING_CALL = ("call", "two", False, (("broken",), WAIT))


@pytest.mark.parametrize("seed", [1, 3, 12])
def test_program(seed):
    run = FlowRun.explore(seed, known_failures.is_triggered, length=20)
    assert not run.failure, shrinking.describe(run)


def test_steps_and_results_outlast_a_week_also_as_dead_letters():
    children = ("call_all", "two", False, (STEP,), (STEP, ("broken",)))
    FlowRun.check(
        Submit((STEP, children, WAIT)),
        Submit((("call", "two", False, (STEP,)), ("sleep", 15))),
        Pause(),
        WeekWithoutWorkers(),
        Fault("snapshot"),
        RetryLetters(),
        features=["three_nodes"],
    )


@pytest.mark.parametrize(
    "retry", [RetryLetters(), RetryChildrenFirst(), RetryChildrenFirst(cancels_after_ms=300)], ids=repr
)
def test_flow_is_retried_after_its_child_has_failed(retry):
    FlowRun.check(Submit((FAILING_CALL,)), retry, Pause())


def test_value_comes_late_while_no_worker_runs():
    FlowRun.check(Submit((("wait", 4, True),)), SendLate())


def test_new_leader_cancels_the_descendants_of_a_flow():
    plan = (("call_all", "two", True, (WAIT,), (("call", "three", False, (WAIT,)),)),)
    FlowRun.check(Submit(plan), Fault("power"), Cancel(), partitions=2, features=["three_nodes"])
