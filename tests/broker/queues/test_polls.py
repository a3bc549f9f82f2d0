"""Polls at the leader: one request leases messages, may be repeated, and moves exhausted messages to another topic."""

import random
from typing import Any

import pytest
from queue_cluster import GROUP, TOPIC, Client, QueueCluster

from corgi.base.cluster.incarnation import history_id
from corgi.base.errors import BY_NUMBER, CorgiError
from corgi.base.jobs.job_headers import EXPIRES_AT
from corgi.base.jobs.queue_controls import CONCURRENCY_MAX, ControlChange
from corgi.base.levels import Level
from corgi.base.records import encode_batch
from corgi.broker.queues import polls
from corgi.broker.queues.settlement.dead_letters import DeadLetters
from corgi.core.delivery.values import Values
from corgi.core.state.metadata.settings import check_level
from corgi.core.state.queues import settled
from corgi.wire.messages import AlterTopic, CreateTopic, DeleteRecords, DeleteTopic, Produce
from corgi.wire.poll_messages import EndPoll, Poll
from corgi.wire.queue_messages import ControlQueues, PurgeQueues, SettleMessages
from memory_cluster import Cluster

pytestmark = pytest.mark.long

HOUR_MS = 3_600_000
REDRIVEN = {"cleanup": "settled", "cleanup_groups": "app", "redrive_topic": "failed", "redrive_attempts": "2"}


def final(world: QueueCluster, message: Any) -> Any:
    """Send a request on a connection of its own, until its outcome is final."""
    for _ in range(20):
        client = Client()
        world.request(message, client=client)
        for _ in range(10):
            if not client.replies:
                world.run(0.1)
        reply = client.replies[0]
        if not (reply.error and BY_NUMBER[reply.error].retryable):
            break
    return reply


def poll(world: QueueCluster, holder: str, limit: int = 10, ms: int = HOUR_MS, **fields: Any) -> list[tuple[int, int]]:
    """Return the offset and attempt of each leased message."""
    reply = final(world, Poll(TOPIC, 0, "app", 1, holder, limit, ms, **fields))
    assert not reply.error, reply
    return list(reply.leased)


def waiting(world: QueueCluster, holder: str, wait_ms: int = 60_000) -> Client:
    client = Client()
    assert world.request(Poll(TOPIC, 0, "app", 1, holder, 10, HOUR_MS, wait_ms), client=client) is None
    return client


def settle(
    world: QueueCluster,
    holder: str,
    attempt: int = 1,
    done: tuple = (),
    extended: tuple = (),
    with_history: bool = True,
) -> tuple[int, ...]:
    """Return the stale offsets."""
    attempts = tuple([(at, attempt) for at in (*done, *dict(extended))])
    fields = {"holder": holder, "attempts": attempts, "attempts_max": 1, "extended": extended, "polled": True}
    options = world.nodes[world.leader()].options
    history = history_id(options.cluster.hex(), options.cluster_incarnation or "") if with_history else ""
    reply = final(world, SettleMessages(TOPIC, 0, "app", done, resets=0, history=history, **fields))
    assert not reply.error, reply
    return reply.stale


def length_of(world: QueueCluster, name: str) -> int:
    node = world.nodes[world.leader()]
    topic = node.groups[GROUP].machine.topics.by_name[name]
    return node.groups[topic.group_of(0)].machine.partitions[topic.topic, 0].end


@pytest.fixture(params=["same leader", "new leader"])
def maybe_fail_over(request: pytest.FixtureRequest):
    def fail_over(world: QueueCluster) -> None:
        if request.param == "new leader":
            world.kill(world.leader())
            world.run(2.0)

    return fail_over


def test_a_key_has_one_holder(maybe_fail_over) -> None:
    world = QueueCluster()
    world.publish(b"a", b"a", b"a")
    assert poll(world, "first", 2) == [(0, 1), (1, 1)]
    maybe_fail_over(world)
    world.publish(b"b")
    assert poll(world, "second") == [(3, 1)]
    settle(world, "first", done=(0,))
    assert poll(world, "third") == []
    settle(world, "first", done=(1,))
    assert poll(world, "third") == [(2, 1)]


@pytest.mark.parametrize("keys", [4, 12])
def test_a_poll_is_filled_from_one_key(keys: int) -> None:
    world = QueueCluster()
    world.publish(*[b"%d" % key for key in range(keys)] * 10)
    batches = [sorted(dict(poll(world, f"holder {number}"))) for number in range(keys)]
    assert sorted(batches) == [list(range(key, 10 * keys, keys)) for key in range(keys)]


def test_a_poll_adds_keys_until_it_is_full() -> None:
    world = QueueCluster()
    world.publish(*[b"a", b"b", b"c"] * 3)
    assert list(dict(poll(world, "first", 5))) == [0, 1, 3, 4, 6]
    assert list(dict(poll(world, "second", 5))) == [2, 5, 8]


def test_a_repeated_poll_renews_its_leases(maybe_fail_over) -> None:
    world = QueueCluster()
    world.publish(b"a", b"b", b"c")
    first = poll(world, "same", 2, 4_000)
    maybe_fail_over(world)
    assert poll(world, "same", 2) == poll(world, "same", 0) == first
    world.run(5.0)
    assert len(poll(world, "other")) == 1


def test_a_repeated_poll_skips_no_message_of_a_key(maybe_fail_over) -> None:
    world = QueueCluster()
    world.publish(b"a", b"a")
    first = poll(world, "same")
    settle(world, "same", extended=((0, 0),))
    maybe_fail_over(world)
    assert poll(world, "same") == first


def test_a_lease_lasts_until_its_deadline(maybe_fail_over) -> None:
    world = QueueCluster()
    world.publish(b"a")
    poll(world, "first", ms=5_000)
    maybe_fail_over(world)
    client = waiting(world, "second")
    world.run(2.0)
    assert client.replies == []
    world.run(3.2)
    assert client.replies[0].leased == ((0, 2),)
    assert settle(world, "first", done=(0,)) == (0,)


@pytest.mark.parametrize("end", ["deleted", "expired"])
def test_a_released_message_waits_for_earlier_ones_of_its_key(maybe_fail_over, end: str) -> None:
    world = QueueCluster()
    world.publish(b"a", b"a")
    poll(world, "first")
    assert settle(world, "first", extended=((1, 0),)) == ()
    maybe_fail_over(world)
    assert poll(world, "second") == []
    assert settle(world, "first", **({"done": (0,)} if end == "deleted" else {"extended": ((0, 0),)})) == ()
    assert poll(world, "second")[0] == (1 if end == "deleted" else 0, 2)


def released_head(**config: str) -> QueueCluster:
    """Return a world in which "first" has leased 0 to 2 and released 0. Message 3 has the same key."""
    world = QueueCluster(**config)
    world.publish(*[b"a"] * 4)
    poll(world, "first", 3)
    assert settle(world, "first", extended=((0, 0),)) == ()
    return world


def test_a_released_head_is_redelivered_alone(maybe_fail_over) -> None:
    world = released_head()
    world.publish(b"b")
    maybe_fail_over(world)
    assert poll(world, "second") == [(0, 2), (4, 1)]
    maybe_fail_over(restarted(world))
    assert settle(world, "first", done=(0,)) == settle(world, "first", extended=((0, 0),)) == (0,)
    assert settle(world, "first", extended=((1, 0),)) == ()
    assert poll(world, "third") == []
    assert settle(world, "second", 2, done=(0,)) == ()
    assert poll(world, "third") == [(1, 2)]
    assert settle(world, "third", 2, done=(1,)) == ()
    assert poll(world, "fourth") == []
    assert settle(world, "first", done=(2,)) == ()
    assert poll(world, "fourth") == [(3, 1)]


def restarted(world: QueueCluster) -> QueueCluster:
    for node in {1, 2, 3}.difference(world.nodes):
        world.start(node)
        world.run(1.0)
    return world


def test_a_released_head_wakes_one_poll() -> None:
    world = QueueCluster()
    world.publish(b"a", b"a")
    poll(world, "first")
    clients = [waiting(world, name) for name in "bc"]
    settle(world, "first", extended=((0, 1_000),))
    world.run(1.5)
    assert [reply.leased for client in clients for reply in client.replies] == [((0, 2),)]


def test_a_released_head_is_not_overtaken_after_a_failover() -> None:
    world = released_head()
    assert poll(world, "second", ms=0) == [(0, 2)]
    settle(world, "first", extended=((1, 0),))
    world.kill(world.leader())
    world.run(2.0)
    assert poll(world, "third") == poll(world, "first") == []
    settle(world, "first", extended=((2, 0),))
    assert poll(world, "third") == [(0, 3)]


def test_refunding_a_released_head_keeps_the_later_leases(maybe_fail_over) -> None:
    world = released_head()
    poll(world, "gone")
    maybe_fail_over(world)
    for _ in range(2):
        assert not final(world, EndPoll(TOPIC, 0, "app", 1, "gone")).error
    assert poll(world, "next") == [(0, 2)]
    settle(world, "next", 2, done=(0,))
    assert poll(world, "last") == []


def test_a_repeated_poll_omits_a_key_whose_head_was_taken_over() -> None:
    world = released_head()
    assert (poll(world, "second"), poll(world, "first")) == ([(0, 2)], [])


def test_a_released_head_obeys_a_pause() -> None:
    world = released_head()
    world.ask(ControlQueues(TOPIC, 0, "app", ControlChange(paused=True)))
    assert poll(world, "second") == []
    world.ask(ControlQueues(TOPIC, 0, "app", ControlChange(paused=False)))
    assert poll(world, "second", wait_ms=500) == [(0, 2)]


@pytest.mark.parametrize("how", ["exhausted", "trimmed"])
def test_a_released_head_that_is_gone_does_not_block_its_key(how: str) -> None:
    world = released_head(**REDRIVEN)
    if how == "exhausted":
        world.ask(CreateTopic("failed", 1, {"queues": "true"}))
        assert poll(world, "second", ms=0) == [(0, 2)]
    else:
        world.ask(DeleteRecords(((TOPIC, 0, 1),), 5000))
    assert poll(world, "third") == []
    assert settle(world, "first", extended=((1, 0),)) == ()
    assert (poll(world, "third", wait_ms=500), world.left()) == ([(1, 2)], [1, 2, 3])


def test_extending_a_message_that_is_gone_frees_its_key() -> None:
    world = QueueCluster()
    world.publish(b"a", b"a")
    poll(world, "first", 1)
    world.done(0)
    assert settle(world, "first", extended=((0, HOUR_MS),)) == (0,)
    assert poll(world, "second") == [(1, 1)]


@pytest.mark.parametrize("end", ["deleted", "expired"])
def test_a_late_extension_leases_an_unordered_message_again(maybe_fail_over, end: str) -> None:
    world = QueueCluster()
    world.publish(b"a")
    poll(world, "first", ms=500, unordered=True)
    world.run(1.0)
    maybe_fail_over(world)
    assert settle(world, "first", extended=((0, 6_000),)) == ()
    maybe_fail_over(restarted(world))
    assert poll(world, "second") == []
    if end == "deleted":
        assert settle(world, "first", done=(0,)) == ()
    world.run(6.0)
    assert poll(world, "second") == ([] if end == "deleted" else [(0, 2)])


@pytest.mark.parametrize("why", ["ordered", "no history", "deleted", "leased", "leased and expired", "with a worker"])
def test_a_late_extension_is_stale(why: str) -> None:
    world = QueueCluster()
    world.publish(b"a")
    poll(world, "first", ms=0, unordered=why != "ordered")
    if why == "deleted":
        settle(world, "first", done=(0,))
    elif why.startswith("leased"):
        assert poll(world, "second", ms=HOUR_MS * (why == "leased")) == [(0, 2)]
    elif why == "with a worker":
        world.attach("worker")
    world.run(1.0)
    before = world.settled().tries.get(0)
    assert settle(world, "first", extended=((0, 5_000),), with_history=why != "no history") == (0,)
    assert world.settled().tries.get(0) == before


def test_a_purge_can_include_leased_messages(maybe_fail_over) -> None:
    world = QueueCluster()
    world.publish(b"a", b"a", b"b")
    poll(world, "first", 2)
    maybe_fail_over(world)
    assert final(world, PurgeQueues(TOPIC, 0, "app", before=3, leased=True)).count == 3
    world.publish(b"a")
    assert (poll(world, "first"), world.left()) == ([(3, 1)], [3])


def test_one_message_wakes_one_poll() -> None:
    world = QueueCluster()
    clients = [waiting(world, name, 2_000) for name in "abc"]
    world.publish(b"a")
    assert [reply.leased for client in clients for reply in client.replies] == [((0, 1),)]
    world.run(2.0)
    assert [len(client.replies) for client in clients] == [1, 1, 1]
    assert world.services.led_partitions.partitions[TOPIC, 0].works["app"].pooled == 0


@pytest.mark.parametrize("how", ["ended", "disconnected"])
def test_an_abandoned_poll_takes_nothing(how: str) -> None:
    world = QueueCluster()
    client = waiting(world, "gone")
    if how == "ended":
        world.ask(EndPoll(TOPIC, 0, "app", 1), client=client)
    else:
        world.disconnect(world.leader(), client)
    world.publish(b"a")
    assert poll(world, "next") == [(0, 1)]


def test_ending_a_poll_refunds_its_attempts(maybe_fail_over) -> None:
    world = QueueCluster()
    world.publish(b"a", b"a", b"b")
    poll(world, "gone")
    maybe_fail_over(world)
    assert not final(world, EndPoll(TOPIC, 0, "app", 1, "gone")).error
    assert poll(world, "next") == [(0, 1), (1, 1), (2, 1)]


def test_a_leader_without_a_majority_reports_no_messages_and_no_empty_queue() -> None:
    world = QueueCluster()
    world.publish(b"a")
    poll(world, "warm", 0)
    leader, clients = world.leader(), [Client(), Client()]
    for node in [node for node in world.nodes if node != leader]:
        world.kill(node)
    for holder, client in zip("ab", clients, strict=True):
        world.send(leader, client, Poll(TOPIC, 0, "app", 1, holder, 1, HOUR_MS))
    world.run(12.0)
    assert all(client.replies[0].error for client in clients)


def test_unordered_keys_share_turns(maybe_fail_over) -> None:
    world = QueueCluster()
    world.publish(*[b"noisy"] * 50, b"quiet")
    assert (50, 1) in poll(world, "first", 4, unordered=True)
    maybe_fail_over(world)
    assert len(poll(world, "second", unordered=True)) == 10
    assert world.settled().controls.key_concurrency == CONCURRENCY_MAX


def test_an_operators_limits_apply() -> None:
    world = QueueCluster()
    world.publish(*[b"a"] * 5)
    world.ask(ControlQueues(TOPIC, 0, "app", ControlChange(key_concurrency=2, paused=True)))
    assert poll(world, "first", unordered=True) == []
    world.ask(ControlQueues(TOPIC, 0, "app", ControlChange(paused=False)))
    assert len(poll(world, "first", unordered=True)) == 2


def test_a_poll_and_a_worker_share_the_messages() -> None:
    world = QueueCluster()
    world.publish(b"a", b"a", b"b")
    assert poll(world, "first", 1) == [(0, 1)]
    worker = world.attach("worker")
    settle(world, "first", done=(0,))
    assert (worker.taken, poll(world, "second")) == ([2, 1], [])


def test_an_exhausted_message_moves_and_frees_its_key(maybe_fail_over) -> None:
    world = QueueCluster(**REDRIVEN)
    world.ask(CreateTopic("failed", 1, {"queues": "true"}))
    world.publish(b"a", b"a")
    assert poll(world, "first", ms=0) == [(0, 1), (1, 1)]
    assert poll(world, "second", ms=0) == [(0, 2)]
    maybe_fail_over(world)
    assert poll(world, "third", wait_ms=500) == [(1, 1)]
    assert (world.left(), length_of(world, "failed")) == ([1], 1)


def test_without_its_target_an_exhausted_message_is_delivered() -> None:
    world = QueueCluster(**REDRIVEN)
    world.ask(CreateTopic("failed", 1, {"queues": "true"}))
    world.ask(DeleteTopic("failed"))
    world.publish(b"a")
    assert [poll(world, name, ms=0) for name in "abc"] == [[(0, 1)], [(0, 2)], [(0, 3)]]


class TwoGroups(QueueCluster):
    """The topics "inbox" and "failed" in different Paxos groups."""

    def __init__(self) -> None:
        Cluster.__init__(self, nodes=3, groups=2, rise_after_s=0.5)
        self.run(2.0)
        self.client = Client()
        self.ask(CreateTopic("inbox", 1, {"queues": "true", **REDRIVEN}, anchor=0))
        self.ask(CreateTopic("failed", 1, {"queues": "true"}, anchor=1))


def test_a_move_to_another_paxos_group_is_not_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    world = TwoGroups()
    world.publish(b"a", b"b")
    for holder in "ab":
        poll(world, holder, ms=0)
    with monkeypatch.context() as patch:  # the leader stores a copy, and dies before it settles the message
        patch.setattr(DeadLetters, "_settle", lambda *_: None)
        assert poll(world, "c") == []
        assert (world.left(), length_of(world, "failed")) == ([0, 1], 1)
    world.kill(world.leader())
    world.run(3.0)
    assert poll(world, "d", wait_ms=500) == []
    assert (world.left(), length_of(world, "failed")) == ([], 2)


@pytest.mark.parametrize("how", ["expired", "deleted"])
def test_a_repeated_poll_omits_a_message_that_is_gone(how: str) -> None:
    world = QueueCluster()
    headers = [(EXPIRES_AT, b"%d" % (world.clock.wall_ms() + 2_000))] * (how == "expired")
    batch = encode_batch([(b"a", b"v", headers, 0)])
    world.ask(Produce(2, 5000, ((TOPIC, 0, len(batch)),)), batch)
    assert poll(world, "same") == [(0, 1)]
    world.publish(b"a")
    if how == "deleted":
        world.ask(DeleteRecords(((TOPIC, 0, 1),), 5000))
    world.run(2.0)
    assert poll(world, "same", wait_ms=500) == [(1, 1)]
    assert settle(world, "same", done=(1,)) == ()


@pytest.mark.parametrize("meanwhile", ["nothing", "its wait ends", "it is abandoned", "the read fails"])
def test_a_poll_waits_for_the_disk(monkeypatch: pytest.MonkeyPatch, meanwhile: str) -> None:
    world, get, waiters = QueueCluster(), Values.get, []
    client = waiting(world, "slow", 1_000)
    with monkeypatch.context() as patch:

        def from_disk(values: Values, group: int, slot: int, waiter: Any, **options: Any) -> Any:
            return (
                waiters.append(waiter)
                if isinstance(waiter, polls._Poll)
                else get(values, group, slot, waiter, **options)
            )

        patch.setattr(Values, "get", from_disk)
        world.publish(b"a", b"a")
        world.run(1.5 if meanwhile == "its wait ends" else 0.1)
        assert (client.replies, poll(world, "other")) == ([], [])
        if meanwhile == "it is abandoned":
            world.disconnect(world.leader(), client)
        elif meanwhile == "the read fails":
            patch.setattr(Values, "get", lambda *_, **__: CorgiError("record-damaged"))
            waiters[0].value_ready()
            world.run(0.1)
    waiters[0].value_ready()
    world.run(0.2)
    served = meanwhile in ("nothing", "its wait ends")
    assert (list(client.replies[0].leased) if served else poll(world, "other")) == [(0, 1), (1, 1)]


def test_a_waiting_poll_is_sent_to_the_next_leader() -> None:
    world = QueueCluster()
    client = waiting(world, "a")
    world.hand_over()
    assert BY_NUMBER[client.replies[0].error].code == "not-leader"


def test_a_reply_has_a_size_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(polls, "REPLY_BYTES", 1_500)
    world, batch = QueueCluster(), encode_batch([(b"a", bytes(1_000), (), 0)])
    for _ in range(3):
        world.ask(Produce(2, 5000, ((TOPIC, 0, len(batch)),)), batch)
    assert poll(world, "first") == [(0, 1), (1, 1)]
    settle(world, "first", done=(0, 1))
    assert poll(world, "second") == [(2, 1)]


def test_a_full_retry_table_refuses_polls_and_loses_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(settled, "TRIES_MAX", 1)
    world = QueueCluster()
    world.publish(b"a", b"b", b"c")
    first = poll(world, "first", 2)
    assert BY_NUMBER[final(world, Poll(TOPIC, 0, "app", 1, "second", 1, HOUR_MS)).error].code == "overloaded"
    settle(world, "first", done=tuple(dict(first)))
    assert poll(world, "second") == [(2, 1)]


def test_poll_shrinks_to_the_room_in_the_retry_table(monkeypatch: pytest.MonkeyPatch, maybe_fail_over) -> None:
    """A poll that is refused as a whole never redelivers the messages that would free the table."""
    monkeypatch.setattr(settled, "TRIES_MAX", 1)
    world = QueueCluster()
    world.publish(b"a", b"b", b"c", b"d")
    assert poll(world, "first", ms=100) == [(0, 1), (1, 1)]
    maybe_fail_over(world)
    world.run(1.0)
    [(offset, attempt)] = poll(world, "second")
    assert attempt == 2
    settle(world, "second", attempt=2, done=(offset,))
    assert poll(world, "third") == [(1 - offset, 2)]


def test_a_connection_has_a_limit_of_polls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(polls, "WORKERS_MAX", 1)
    world = QueueCluster()
    reply = world.request(Poll(TOPIC, 0, "app", 2, "b", 1, HOUR_MS, 1_000), client=waiting(world, "a"))
    assert BY_NUMBER[reply.error].code == "too-many-subscriptions"


@pytest.mark.parametrize("config", [{"label.a": ""}, REDRIVEN])
def test_sqs_settings_need_level_4(config: dict[str, str]) -> None:
    with pytest.raises(CorgiError, match="feature level 4"):
        check_level(config, Level(3))


@pytest.mark.timeout(900)
@pytest.mark.campaign
def test_random_polls_keep_leases_and_order_through_failovers() -> None:
    for seed in range(30):
        poll_at_random(seed)


def poll_at_random(seed: int) -> None:
    """A holder's messages stay its own until their deadlines, each key stays in order, and nothing is left over."""
    world, chance, ordered = QueueCluster(), random.Random(seed), seed % 2 == 0
    keys: list[bytes] = []
    deleted: set[int] = set()
    held: dict[int, tuple[str, int, float]] = {}  # the holder, the attempt, and the earliest time at which it ends

    def receive(holder: str, ms: int) -> None:
        began, limit = world.clock.now(), chance.randint(1, 5)
        leased = dict(poll(world, holder, limit, ms, unordered=not ordered))
        for offset, attempt in leased.items():
            rivals = [at for at in held if at == offset or (ordered and at < offset and keys[at] == keys[offset])]
            assert all(held[at][0] == holder or held[at][2] <= world.clock.now() for at in rivals)
            earlier = {at for at in range(offset) if keys[at] == keys[offset]} if ordered else set()
            assert offset not in deleted
            assert earlier <= deleted | leased.keys()
            held[offset] = holder, attempt, began + ms / 1000

    for step in range(60):
        action, offset = chance.randrange(20), chance.choice([*held] or [None])
        if action < 4:
            keys += (new := chance.choices([b"a", b"b", b"c"], k=chance.randint(1, 4)))
            world.publish(*new)
        elif action == 4:
            world.kill(leader := world.leader())
            world.run(2.0)
            world.start(leader)
            world.run(1.0)
        elif action < 11 or offset is None:
            receive(held[offset][0] if offset and action == 5 else f"poll {step}", chance.choice([0, 1_000, 9_000]))
        elif action < 16:
            holder, attempt, until = held.pop(offset)
            if not settle(world, holder, attempt, done=(offset,)):
                deleted.add(offset)
            else:
                assert until <= world.clock.now()
        else:
            (holder, attempt, until), ms, began = held[offset], chance.choice([0, 5_000]), world.clock.now()
            if not settle(world, holder, attempt, extended=((offset, ms),)):
                held[offset] = holder, attempt, began + ms / 1000
            else:
                assert until <= world.clock.now()
    world.run(9.2)
    while leased := poll(world, "last", unordered=not ordered):
        assert deleted.isdisjoint(dict(leased))
        deleted.update(dict(leased))
        world.ask(SettleMessages(TOPIC, 0, "app", tuple(dict(leased)), holder="last"))
    assert (deleted, world.left()) == (set(range(len(keys))), [])


@pytest.mark.parametrize(
    "config",
    [{"redrive_topic": "failed"}, {"redrive_topic": "no name"}, {f"label.{number}": "" for number in range(129)}],
    ids=["no attempts", "bad name", "labels"],
)
def test_invalid_settings_are_refused(config: dict[str, str]) -> None:
    assert BY_NUMBER[QueueCluster().request(AlterTopic("inbox", config=config)).error].code.startswith("invalid-")
