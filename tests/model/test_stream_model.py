"""Plain topics with consumer groups follow the model of their manual."""

import pytest

from corgi.broker.consumers import reset_writes
from corgi.client.consume.partitions import parking, streams
from corgi.client.core import unit_notes
from effort import CAMPAIGN
from model import known_failures, shrinking
from model.steps import SHORT_S, During, DuringOutage, Fault, Outage, Together
from model.streams.rules import OUTPUTS
from model.streams.run import StreamRun
from model.streams.steps import (
    AddPartition,
    DeleteGroup,
    Finish,
    JoinShareMember,
    KillWorker,
    Publish,
    Reset,
    SetFilter,
    StartWorker,
    StopWorker,
)

pytestmark = pytest.mark.long


def check_seed(seed, **choices):
    run = StreamRun.explore(seed, known_failures.is_triggered, **choices)
    assert not run.failure, shrinking.describe(run)
    assert run.is_conclusive


@pytest.mark.parametrize("seed", [1, 3])
def test_short_program(seed):
    check_seed(seed, length=10, forced=["StartWorker"], without=["three_nodes", "Fault", "During"])


@pytest.mark.parametrize("seed", range(1, 14 if CAMPAIGN else 7))
def test_program(seed):
    check_seed(seed)


def test_former_leader_forgets_its_chunking_progress():
    publishing = [Publish(number) for number in range(1, 9)]
    faults = [Fault("isolate", node) for node in (1, 2, 3)]
    StreamRun.check(*publishing, *faults, features=["chunks", "three_nodes"])


def test_share_member_before_beside_and_after_a_worker():
    share = JoinShareMember()
    StreamRun.check(share, StartWorker(1), share, JoinShareMember(OUTPUTS), Publish(2), StopWorker(1), share)


def test_killed_member_is_removed_by_a_new_coordinator():
    """The nodes balance their leaders a few seconds after the restart."""
    steps = StartWorker(1), Fault("snapshot"), KillWorker(1)
    StreamRun.check(*steps, seed=5, features=["three_nodes"])


def test_partition_waits_for_its_holder_after_an_interrupted_reset():
    StreamRun.check(
        StartWorker(7),
        Fault("snapshot"),
        Publish(17, partitions=(2, 0, 2)),
        StartWorker(20),
        StartWorker(21, kind="batches", order="partition"),
        StartWorker(25, kind="subscription", order="none", group="shipping"),
        During(Reset(), Fault("kill", node=3), after_ms=3),
        seed=764640175,
        features=["transactions", "two_groups"],
        partitions=3,
    )


@pytest.mark.parametrize("after_ms", [5, 7, 9, 11, 13])
def test_reset_that_its_client_gives_up_moves_all_partitions_or_none(monkeypatch, after_ms):
    monkeypatch.setattr(reset_writes, "ROUND_UNITS_MAX", 1)
    StreamRun.check(
        *[Publish(number, partitions=(number - 1,)) for number in (1, 2, 3)],
        StartWorker(4),
        *map(Finish, (1, 2, 3)),
        StopWorker(4),
        DuringOutage(Reset(), Outage("long crash"), after_ms=after_ms),
        StartWorker(5),
        features=["three_nodes"],
        partitions=3,
    )


def test_new_filter_keeps_acknowledgements_above_the_committed_offset():
    StreamRun.check(
        StartWorker(24, order="none"),
        Publish(30, kind="y"),
        Publish(31),
        Finish(31),
        StopWorker(24),
        SetFilter(kind="y"),
        StartWorker(54),
    )


def test_reset_whose_reply_is_lost():
    StreamRun.check(
        Fault(kind="full disk", node=2),
        SetFilter(kind="x"),
        StartWorker(worker=1, kind="pattern"),
        StartWorker(worker=2, kind="exactly_once", order="none"),
        DeleteGroup(),
        Publish(number=3),
        DeleteGroup(),
        Finish(number=3),
        Publish(number=4, keys="ccb", partitions=(0, 0, 0), plan="ack", how="commit"),
        Publish(number=7, keys="b", kind="y"),
        Publish(number=8, keys="cca", partitions=(0, 0, 0), kind="y", how="commit"),
        Publish(number=11),
        Finish(number=11, verdict="reject"),
        Publish(number=13),
        Fault(kind="isolate"),
        Publish(number=14, keys="cac", partitions=(0, 0, 0), kind="y", how="commit"),
        Finish(number=13),
        Publish(number=17, keys="b", kind="y", plan="ack"),
        During(step=Reset(), fault=Fault(kind="disconnect", node=2), after_ms=3),
        seed=12006940,
        features=["colocated", "quick_handlers", "transactions"],
    )


def test_worker_waits_for_the_route_of_an_added_partition():
    StreamRun.check(
        AddPartition(count=2),
        Publish(number=1),
        Publish(number=2, partitions=(1,)),
        SetFilter(kind="x"),
        Together(StartWorker(worker=4, kind="batches", order="none"), AddPartition(count=3), after_ms=5),
        seed=992569050,
    )


def test_member_starts_a_message_before_it_hears_of_a_reset():
    StreamRun.check(
        Publish(number=1, partitions=(1,)),
        Publish(number=6, partitions=(1,)),
        Publish(number=8, partitions=(2,)),
        AddPartition(count=4),
        StartWorker(worker=9, group="shipping"),
        Reset(to="latest", group="shipping"),
        Reset(to="latest", group="shipping"),
        StartWorker(worker=10, kind="pattern", group="shipping"),
        Publish(number=11, partitions=(1,)),
        Publish(number=12),
        Publish(number=13, partitions=(2,)),
        Finish(number=12, group="shipping"),
        StartWorker(worker=15, group="shipping"),
        Together(StartWorker(worker=16, kind="subscription"), Publish(number=17, partitions=(3,), kind="y")),
        StopWorker(worker=16),
        Together(Reset(group="shipping"), Reset(to="latest", group="shipping"), after_ms=2),
        seed=158066160,
        features=["chunks", "small_limits"],
        partitions=3,
    )


def test_member_that_stops_during_a_power_cut_stays_until_its_session_ends():
    steps = StartWorker(1), StartWorker(5), During(StopWorker(5), Fault("power"), after_ms=1)
    StreamRun.check(*steps, seed=5130, features=["slices"])


def test_rebalance_waits_for_a_heartbeat_after_the_coordinator_has_moved():
    StreamRun.check(
        Publish(number=1, keys="aca", partitions=(2, 1, 0), how="commit"),
        Publish(number=4),
        During(StartWorker(worker=7, kind="pattern"), Fault("hand over", node=2)),
        Finish(number=2),
        Publish(number=11),
        StartWorker(worker=14),
        Publish(number=15, partitions=(1,)),
        DeleteGroup(),
        StartWorker(worker=16),
        seed=5115,
        features=["colocated", "small_limits", "three_nodes", "transactions"],
        partitions=3,
    )


def test_suspect_that_never_ran_before_runs_alone_after_its_first_crash():
    StreamRun.check(
        StartWorker(worker=2, order="none"),
        StartWorker(worker=3),
        StartWorker(worker=20),
        KillWorker(worker=20),
        Publish(number=40, partitions=(1, 1, 2)),
        Publish(number=43, keys="cca", partitions=(0, 1, 1), how="commit"),
        KillWorker(worker=3),
        Publish(number=46, partitions=(1,)),
        StartWorker(worker=53, order="none"),
        Publish(number=54),
        KillWorker(worker=2),
        seed=40,
        features=["slices"],
        partitions=3,
    )


def test_message_published_after_a_death_is_a_suspect_of_the_next_owner():
    death = StartWorker(worker=1), KillWorker(worker=1)
    later = Publish(number=2), Publish(number=3, keys="b"), StartWorker(worker=20)
    StreamRun.check(*death, *later, Outage(kind="lost majority"), seed=1169076085)


def test_subscription_keeps_a_key_behind_its_failing_message():
    workers = StartWorker(worker=7), StartWorker(worker=21, kind="subscription", order="none")
    messages = Publish(number=22, keys="b", plan="raise"), Publish(number=25, keys="b")
    StreamRun.check(*workers, *messages, StopWorker(worker=7), seed=1169076165, features=["defaults"])


@pytest.mark.parametrize("kind", ["run", "exactly_once"])
def test_deploy_beside_more_failing_keys_than_the_metadata_holds(monkeypatch, kind):
    """The limits are those of one stored key, and of two unsettled messages with exactly-once."""
    for module, name, limit in (
        (unit_notes, "PARKED_MAX", 1), (parking, "PARKED_MAX", 1), (parking, "FOLLOWERS_MIN", 1),
        (streams, "EXACT_OPEN_MAX", 2),
    ):  # fmt: skip
        monkeypatch.setattr(module, name, limit)
    monkeypatch.setattr(unit_notes.UnitNotes.shortened, "__defaults__", (1,))
    failing = [step for n, key in ((2, "a"), (3, "b")) for step in (Publish(n, key), Finish(n, "retry", 9 * SHORT_S))]
    later = Publish(4, "c", plan="ack"), Publish(5, "c", plan="ack"), Publish(6, "b")
    deploy = StopWorker(1), StartWorker(7, kind), Publish(8, "c", plan="ack")
    StreamRun.check(StartWorker(1, kind), *failing, *later, *deploy, features=["parked_keys", "defaults"])


def test_result_with_a_new_key_leaves_the_partition_of_its_input():
    messages = [Publish(number, plan="ack") for number in range(2, 8)]
    StreamRun.check(StartWorker(1, "exactly_once"), *messages, features=["colocated"], partitions=3)
