"""Values and commands at the bounds of their formats: fences, flags, and the work that they count."""

import pytest
from restarting_driver import RestartingDriver
from state_values import TOPIC, batch, data
from transaction_commands import code

from corgi.base import levels
from corgi.base.cluster.command import FENCE, FLAG_FENCED, CommandKind, encode_command
from corgi.base.cluster.replica_sets import ReplicaSet, encode_change
from corgi.base.ids import make_ballot
from corgi.base.limits import APPLY_PER_TURN
from corgi.core.state.commands import FLAG_ATOMIC, encode_epoch, encode_log_start
from corgi.core.state.delays.dedup import SWEEP

BALLOT = make_ballot(2, 1)


def run_with_flags(driver: RestartingDriver, kind: int, body: bytes, flags: int) -> str:
    driver.counter += 1
    (outcome,) = driver.apply(encode_command(kind, driver.origin, driver.counter, 0, body, flags))
    return code(outcome.error)


@pytest.mark.parametrize(("kind", "body"), [(CommandKind.BARRIER, b""), (CommandKind.DATA, data((0, batch())))])
def test_fence_refuses_only_earlier_leaders(kind: int, body: bytes) -> None:
    driver = RestartingDriver(levels.FENCED_WRITES)
    driver.run(CommandKind.EPOCH, encode_epoch(1, BALLOT))
    assert run_with_flags(driver, kind, body + FENCE.pack(BALLOT - 1), FLAG_FENCED) == "not-leader"
    assert run_with_flags(driver, kind, body + FENCE.pack(BALLOT), FLAG_FENCED) == "ok"


@pytest.mark.parametrize(("level", "size"), [(levels.FENCED_WRITES - 1, FENCE.size), (levels.NEWEST, FENCE.size - 1)])
def test_fence_needs_its_level_and_a_whole_ballot(level: int, size: int) -> None:
    assert (
        run_with_flags(RestartingDriver(level), CommandKind.BARRIER, bytes(size), FLAG_FENCED) == "unsupported-version"
    )


def test_atomic_flag_refuses_all_batches_together() -> None:
    driver = RestartingDriver()
    assert run_with_flags(driver, CommandKind.DATA, data((0, batch()), (9, batch())), FLAG_ATOMIC) != "ok"
    assert driver.log.end == 0


def test_work_counts_commands_and_stored_batches() -> None:
    driver = RestartingDriver()
    driver.run(CommandKind.DATA, data((0, batch()), (1, batch()), (9, batch())))
    assert (driver.machine.stored, driver.machine.work) == (2, 3)


def test_sweep_spends_an_iterations_budget() -> None:
    driver = RestartingDriver()
    driver.run(CommandKind.TICK, SWEEP)
    assert driver.machine.work >= APPLY_PER_TURN


def test_dropped_batches_are_reported_once() -> None:
    driver = RestartingDriver()
    driver.append(0, batch())
    driver.run(CommandKind.LOG_START, encode_log_start([(TOPIC, 0, 1)]))
    assert driver.machine.take_dropped()
    assert not driver.machine.take_dropped()


@pytest.mark.parametrize(("level", "nodes"), [(levels.REPLICA_SETS - 1, ()), (levels.REPLICA_SETS, (1, 2))])
def test_replica_set_changes_from_level_2_on(level: int, nodes: tuple[int, ...]) -> None:
    driver = RestartingDriver(level)
    driver.run(CommandKind.RECONFIGURE, encode_change(ReplicaSet(), [1], [1, 2]))
    assert driver.machine.replica_set.nodes == nodes
