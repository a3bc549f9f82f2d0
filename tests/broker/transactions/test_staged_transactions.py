"""Staged transactions, which are sent in one request, are atomic at whichever point their coordinator dies."""

from random import Random
from typing import Any

import pytest
from staged_fixture import LIFE_MS, Sender, StagedFixture
from transaction_fixture import Caller, code

from corgi.base.ids import NodeId, Offset
from corgi.broker.service.futures import Future
from corgi.broker.transactions.in_doubt import STRAY_S
from corgi.broker.transactions.record_format import Phase
from corgi.core.state.fingerprint import fingerprint
from corgi.wire import messages as m
from corgi.wire import transaction_messages as t
from one_node import a_batch

pytestmark = pytest.mark.long


def test_all_parts_are_visible_when_the_commit_is_acknowledged() -> None:
    world = StagedFixture()
    sender = world.begin(2)
    assert [sender.send(b"%d" % number) for number in range(3)] == ["ok"] * 3
    world.cluster.run(0.1)
    assert world.everywhere() == [[[b"0", b"1", b"2"]] * 2] * 3
    assert world.decisions(1).get(sender.name).state == Phase.DONE


def test_repeated_commit_gets_the_same_reply_and_stores_nothing() -> None:
    world = StagedFixture()
    sender = world.begin(1)
    message = sender.message(b"x")
    first = sender.caller.call(*message)
    assert code(first) == "ok"
    for node in (1, 2, 3):
        again = Caller(world.cluster, node).call(*message)
        assert [offset for offset, _ in again.stored] == [offset for offset, _ in first.stored]
    assert world.everywhere() == [[[b"x"]] * 2] * 3


def test_lagging_node_does_not_abort_a_committed_transaction(monkeypatch: pytest.MonkeyPatch) -> None:
    """A lagging node resolves a transaction that is already committed.

    1. All parts are stored, and one group has its marker.
    2. The coordinator dies.
    3. A lagging node queries the groups.
    """
    world = StagedFixture()
    sender = world.begin(2)
    coordinator, other = world.decisions(2), world.decisions(3)
    mark = coordinator.mark

    def mark_first_group_and_hang(groups, *arguments):
        mark(groups[:1], *arguments)
        return Future()

    coordinator.mark = mark_first_group_and_hang
    message = sender.message(b"x")
    sender.caller.ask(*message)
    world.cluster.run(0.1)
    assert world.everywhere()[0] in ([[b"x"], []], [[], [b"x"]])
    world.cluster.kill(NodeId(2))
    committed, looks = other._in_doubt.committed, iter((None, None))
    monkeypatch.setattr(other._in_doubt, "committed", lambda found: next(looks, committed(found)))
    assert code(Caller(world.cluster, 3).call(*message)) == "ok"
    assert world.everywhere() == [[[b"x"]] * 2] * 2


def test_refused_part_aborts_the_others_and_reports_why() -> None:
    world = StagedFixture()
    sender = world.begin(1)
    moved = t.Checkpoint("g", world.topic, 0, 0, 0, "", 7, Offset(0))
    reply = sender.caller.call(*sender.message(b"x", checkpoints=(moved,)))
    assert (code(reply), reply.aborted) == ("checkpoint-moved", True)
    assert world.everywhere() == [[[], []]] * 3
    assert sender.send(b"y") == "transaction-aborted"  # until the producer initializes again
    newer = Sender(world, 2, sender.name)
    assert newer.send(b"z") == "ok"
    assert world.everywhere() == [[[b"z"]] * 2] * 3


@pytest.mark.parametrize("again", [False, True])
def test_transaction_is_atomic_wherever_its_coordinator_dies(again: bool) -> None:
    """Some of the coordinator's messages are lost, and then it dies. With ``again``, the client retries elsewhere."""
    world = StagedFixture()
    cluster, outcomes, chance = world.cluster, set(), Random(1)
    for count in range(12 if again else 36):
        coordinator, other = 1 + count % 3, 1 + (count + 1) % 3
        sender = world.begin(coordinator)
        value = b"%d" % count
        left, lost = chance.randrange(16), chance.choice((0.0, 0.5))

        def passes(source: NodeId, to: NodeId, message: Any, coordinator: int = coordinator) -> bool:
            nonlocal left
            if coordinator not in (source, to) or type(message).__name__ == "Heartbeat":
                return True
            left -= 1
            return left >= 0 and chance.random() >= lost  # noqa: B023 (it is called before the next one begins)

        message = sender.message(value)
        cluster.filter = passes
        correlation = sender.caller.ask(*message)
        cluster.settle()
        cluster.filter = lambda *_: True
        answered = correlation in sender.caller.answers
        cluster.kill(NodeId(coordinator))
        if again:
            reply = Caller(cluster, other).call(*message)
            assert code(reply) in ("ok", "transaction-aborted")
            answered = not reply.error
        cluster.run(0.2 if again else max(LIFE_MS / 1000, STRAY_S) + 1.5)
        found = [[value in values for values in there] for there in world.everywhere()]
        assert found in ([[True, True]] * 2, [[False, False]] * 2), count
        assert found[0][0] or not answered
        assert found[0][0] == answered or not again
        outcomes.add(found[0][0])
        plain = a_batch(b"plain")  # the unfinished transaction no longer blocks readers
        for partition in (0, 1):
            Caller(cluster, other).call(m.Produce(2, 5000, ((world.topic, partition, len(plain)),)), plain)
            assert world.read(other, partition)[-1] == b"plain"
        cluster.start(NodeId(coordinator))
        cluster.run(3.0)
    assert outcomes == ({True} if again else {True, False})
    for group in range(cluster.group_count):
        assert len({fingerprint(node.groups[group].machine) for node in cluster.nodes.values()}) == 1


def test_a_producer_is_fenced_in_groups_that_are_made_after_its_successor_began() -> None:
    world = StagedFixture(nodes=4)
    zombie, successor = Sender(world, 1, "p"), Sender(world, 2, "p")
    made = zombie.caller.call(m.CreateTopic("further", 2, {"replicas": "3"})).topic
    assert min(made.groups) >= world.cluster.group_count
    world.topic = made.topic

    def in_one_command(sender: Sender) -> str:
        batch, who = a_batch(b"x"), sender.who
        message = t.Atomic(1_000, ((world.topic, 0, len(batch)),), (), who.producer_id, who.producer_epoch)
        return code(sender.caller.call(message, batch))

    assert [in_one_command(zombie), zombie.send(b"x")] == ["transaction-fenced"] * 2
    assert [in_one_command(successor), successor.send(b"x")] == ["ok"] * 2
    Sender(world, 3, "p")
    assert in_one_command(successor) == "transaction-fenced"
