"""Transactions on three nodes: a node may die between any two steps, and all nodes still reach the same outcome."""

import pytest
from transaction_fixture import Caller, TransactionFixture, code, end_of, opened

from corgi.base.ids import NodeId
from corgi.broker.service.futures import Future
from corgi.broker.service.waits import error_number_of
from corgi.broker.transactions.record_checks import LAST_ONE
from corgi.broker.transactions.record_format import Phase
from corgi.core.state.fingerprint import fingerprint
from corgi.wire import messages as m
from corgi.wire import transaction_messages as t
from one_node import a_batch

pytestmark = pytest.mark.long


def mute(world: TransactionFixture, *nodes: int) -> None:
    """Stop these nodes from proposing markers until they restart."""
    for node in nodes:
        decisions = world.cluster.nodes[NodeId(node)].services.transactions.decisions
        decisions.mark = lambda *_args, **_more: Future()  # type: ignore[method-assign]


@pytest.mark.parametrize("commit", [True, False])
def test_decision_survives_a_crash_before_any_marker(commit: bool) -> None:
    world = TransactionFixture()
    caller, who = opened(world, 2)
    home = world.cluster.nodes[NodeId(1)].services.transactions.decisions.home("p")

    mute(world, 2)
    caller.ask(end_of(who, commit=commit))
    world.cluster.run(0.2)
    found = world.cluster.nodes[NodeId(1)].services.transactions.decisions.get("p")
    assert found is not None
    assert found.state == (Phase.COMMIT if commit else Phase.ABORT)
    assert world.everywhere()[0] == [[], []]
    world.kill_and_start(NodeId(2))
    expected = [[b"x"], [b"x"]] if commit else [[], []]
    assert world.everywhere() == [expected] * 3
    other = Caller(world.cluster, 3)
    assert code(other.call(end_of(who, commit=commit))) == "ok"
    assert code(other.call(end_of(who, commit=not commit))) == (
        "transaction-ended" if commit else "transaction-aborted"
    )
    states = {fingerprint(node.groups[home].machine) for node in world.cluster.nodes.values()}
    assert len(states) == 1


def test_decision_survives_the_death_of_its_leader_too() -> None:
    world = TransactionFixture()
    caller, who = opened(world, 2)
    home = world.cluster.nodes[NodeId(1)].services.transactions.decisions.home("p")
    mute(world, 1, 2, 3)
    caller.ask(end_of(who, commit=True))
    world.cluster.run(0.2)
    assert world.everywhere() == [[[], []]] * 3
    world.kill_and_start(world.cluster.leader(home))
    for member in list(world.cluster.nodes):
        world.kill_and_start(member)
    assert world.everywhere() == [[[b"x"], [b"x"]]] * 3


def test_dead_producers_transaction_is_aborted_under_any_leader() -> None:
    world = TransactionFixture()
    opened(world, 2, life_ms=3_000)
    home = world.cluster.nodes[NodeId(1)].services.transactions.decisions.home("p")
    world.cluster.kill(world.cluster.leader(home))
    world.cluster.run(1.0)
    batch = a_batch(b"plain")
    living = sorted(world.cluster.nodes)[0]
    caller = Caller(world.cluster, living)
    assert caller.call(m.Produce(2, 5000, ((world.topic, 0, len(batch)),)), batch).results[0][0] == 0
    assert world.read(living, 0) == []
    world.cluster.run(4.0)
    assert world.everywhere() == [[[b"plain"], []]] * 2


def test_concurrent_inits_of_one_name_get_different_epochs() -> None:
    world = TransactionFixture()
    callers = [Caller(world.cluster, node) for node in (1, 2, 3)]
    asked = [caller.ask(t.InitTransactions("p")) for caller in callers]
    world.cluster.run(2.0)
    replies = [caller.answers[correlation] for caller, correlation in zip(callers, asked, strict=True)]
    assert [code(reply) for reply in replies] == ["ok"] * 3
    assert len({reply.producer_id for reply in replies}) == 1
    assert len({reply.producer_epoch for reply in replies}) == 3


def test_a_zombie_behind_a_partition_does_not_write() -> None:
    world = TransactionFixture()
    zombie, who = opened(world, 2)
    newer = Caller(world.cluster, 3)
    mine = newer.call(t.InitTransactions("p"))
    assert code(mine) == "ok"
    assert code(zombie.call(end_of(who, commit=True))) == "transaction-fenced"
    assert world.everywhere() == [[[], []]] * 3


def test_lagging_node_ends_the_currently_open_transaction() -> None:
    """Kafka producers do not identify the transaction, and may switch to another node after a leader change."""
    world = TransactionFixture()
    caller, who = opened(world, 1)
    home = world.cluster.nodes[NodeId(1)].services.transactions.decisions.home("p")
    late = world.cluster.nodes[NodeId(3)].services.transactions
    caller.ask(end_of(who, commit=True))
    while late.decisions.get("p").state != Phase.COMMIT:
        world.cluster.run(0.005)
    world.cluster.filter = lambda _, to, message: to != 3 or getattr(message, "group", None) != home
    world.cluster.run(0.5)
    again = t.OpenTransaction("p", who.producer_id, who.producer_epoch, who.number + 2, ((world.topic, 0),))
    assert code(caller.call(again)) == "ok"
    told: list[int] = []
    ended = t.EndTransaction("p", who.producer_id, who.producer_epoch, LAST_ONE, commit=False)
    decided = late.decisions._host.driver.start(error_number_of(late.transactions.decide(ended)))
    decided.when_done(lambda error: told.append(error.result()))
    world.cluster.filter = lambda *_: True
    world.cluster.run(1.0)
    assert told == [0]
