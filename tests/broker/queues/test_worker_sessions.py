"""Worker sessions at the leader of a queue partition, on a host with one Paxos group."""

from types import SimpleNamespace
from typing import Any

import pytest

from corgi.base import errors, levels
from corgi.base.cluster.command import CommandKind, encode_command, encode_data, encode_value
from corgi.base.ids import CHECKPOINTS, Ballot, GroupId, Offset, Slot, TopicId, make_origin
from corgi.base.records import encode_batch
from corgi.broker.key_index.service import KeyIndexes
from corgi.broker.queues.endings import Endings
from corgi.broker.queues.heartbeat_barriers import PROMPT_PER_TICK
from corgi.broker.queues.led_partitions import LedPartitions
from corgi.broker.queues.revocations import Revocations
from corgi.broker.queues.sessions import CLOSED_GRACE_S, WorkerSessions
from corgi.broker.queues.settlement.dead_letters import DeadLetters
from corgi.broker.queues.settlement.leasing import Leasing
from corgi.broker.queues.settlement.receipts import Receipts
from corgi.broker.queues.settlement.settling import Settling
from corgi.broker.queues.storage.queue_files import QueueFiles
from corgi.broker.service.driver import CoroutineDriver
from corgi.broker.service.end_notices import EndNotices
from corgi.broker.service.scopes import Scopes
from corgi.broker.service.steps import Steps
from corgi.core.delivery.turns import Turn
from corgi.core.state.commands import encode_feature_level, encode_partition_open
from corgi.core.state.machine import Machine
from corgi.core.state.outcomes import Outcome
from corgi.core.state.queues.settlement_records import SettledKey, Settlement, encode_settlement
from corgi.wire.queue_messages import (
    SettleMessages,
    SettleMessagesReply,
    StillWorking,
    StillWorkingReply,
    StopWork,
    Taken,
    Work,
    WorkReply,
)
from fake_connection import Connection

INBOX = TopicId(20)
GROUP = GroupId(0)
SESSION_MS = 1_000


class Host:
    """A stub node that applies each command at once. ``turn`` runs the jobs that its services have woken."""

    def __init__(self) -> None:
        self.now = 10.0
        self.clock = SimpleNamespace(now=lambda: self.now)
        self.stopping = False
        self.machine = Machine(GROUP, 1)
        replica = SimpleNamespace(leading=True, ballot=Ballot(1), route=lambda: 0)
        self.groups = [
            SimpleNamespace(id=GROUP, is_serving=True, level=levels.NEWEST, machine=self.machine, replica=replica)
        ]
        self.values: dict[Slot, bytes] = {}
        self.awake: dict[Any, None] = {}
        self.counter = 0
        self.scopes = Scopes(self)
        self.steps = Steps(self.later, self.scopes)
        self.driver = CoroutineDriver(self.later, self.scopes)
        self.alone = False  # if set, the node cannot reach a majority
        router = SimpleNamespace(to_read=lambda topic, partition: (GROUP, self.machine.partitions[topic, partition]))
        values = SimpleNamespace(get=lambda group, slot, job, urgent, pinned: self.values[slot])
        schedule = SimpleNamespace(wake=lambda job: self.awake.update({job: None}))
        self.options = SimpleNamespace(incarnation=bytes(16))
        self.delivering = delivering = SimpleNamespace(schedule=schedule, values=values)
        indexes = KeyIndexes(self, delivering)
        self.leading = LedPartitions(self, router, delivering, indexes, QueueFiles(self, indexes, delivering))
        revocations = Revocations(self)
        letters = DeadLetters(self, None, None)  # these tests write none
        leasing = Leasing(self, self.leading, letters)
        self.queues = WorkerSessions(self, self.leading, revocations, leasing)
        receipts = Receipts(self, leasing)
        notices = EndNotices(self, lambda *_: None, self.leading.opened)
        endings = Endings(self, self.leading, revocations, notices, letters)
        self.settling = Settling(
            self, router, self.leading, receipts, letters, endings, self.queues.heard, lambda *_: None
        )

    def later(self, call: Any) -> None:
        call()

    def note(self, name: str, _group: int, detail: str) -> None:
        raise AssertionError(f"{name}: {detail}")

    def wall_ms(self) -> int:
        return int(self.now * 1000)

    def elapsed_ms(self, _group: int) -> int:
        return self.wall_ms()

    def count(self, _name: str, _by: int = 1) -> None: ...

    def barrier(self, group: int, done: Any, **options: Any) -> None:
        self.submit(group, CommandKind.BARRIER, b"", done, **options)

    def submit(self, _group: int, kind: CommandKind, body: bytes, done: Any, **_options: Any) -> None:
        if self.alone:
            done(Outcome(0, 0, errors.TIMEOUT, (), 0))
            return
        self.counter += 1
        command = encode_command(kind, make_origin(1, 1), self.counter, self.counter, body)
        slot = Slot(self.machine.applied + 1)
        self.values[slot] = encode_value(1000, [command])
        [outcome] = self.machine.apply(slot, self.values[slot])
        for log in self.machine.take_appended():
            self.delivering.when_appended(GROUP, log)
        self.leading.applied(self.groups[0])  # type: ignore[arg-type]
        done(outcome)

    def open(self, *keys: bytes) -> None:
        self.submit(0, CommandKind.PARTITION_OPEN, encode_partition_open(INBOX, [0], 0, {"queues": "true"}), _ignore)
        self.publish(*keys)

    def publish(self, *keys: bytes) -> None:
        batch = encode_batch([(key, b"hello", (), 1) for key in keys])
        self.submit(0, CommandKind.DATA, encode_data([(INBOX, 0, batch)]), _ignore)

    def settle(self, told: Settlement) -> None:
        batch = encode_settlement(SettledKey("app", INBOX, 0), told, 1)
        self.submit(0, CommandKind.DATA, encode_data([(CHECKPOINTS, 0, batch)]), _ignore)

    def turn(self) -> None:
        """Run the woken jobs until none is left."""
        for _ in range(100):
            awake, self.awake = self.awake, {}
            for job in awake:
                if job.run(Turn(1_000, 1_000_000)):
                    self.awake[job] = None
            if not self.awake:
                return

    def wait(self, seconds: float) -> None:
        self.now += seconds
        self.leading.advance(self.now)
        self.turn()


def _ignore(_outcome: object) -> None: ...


def work(
    worker: str, session_ms: int = 60_000, number: int = 1, held: tuple[int, ...] = (), queue: bytes | None = None
) -> Work:
    return Work(number, INBOX, 0, "app", worker, 10, queue, tuple(map(Offset, held)), session_ms)


@pytest.fixture
def host() -> Host:
    """Return a host whose Paxos group has not yet reached the newest feature level."""
    return Host()


@pytest.fixture
def inbox(host: Host) -> Host:
    """Return a host with two messages in the queue "anna"."""
    host.submit(0, CommandKind.FEATURE_LEVEL, encode_feature_level(levels.QUEUES), _ignore)
    host.open(b"anna", b"anna")
    return host


def attach(host: Host, client: Connection, message: Work) -> list[Any]:
    """Send a Work request. Return the error number, or else the type, of each message that the client receives."""
    client.received.clear()
    host.queues.work(client, 1, message)  # type: ignore[arg-type]
    host.turn()
    return [getattr(one, "error", 0) or type(one) for one in client.received]


def test_waiting_worker_continues_when_an_absent_workers_session_ends(inbox: Host) -> None:
    inbox.settle(Settlement(joined=(("old", SESSION_MS),)))
    client = Connection()
    assert attach(inbox, client, work("new")) == [WorkReply]
    inbox.wait(SESSION_MS / 1000 + 1)
    assert [type(one) for one in client.received] == [WorkReply, Taken]


def test_queue_continues_after_results_for_a_settled_message(inbox: Host) -> None:
    """The other worker had lost the messages, but its settlement was already in flight."""
    inbox.settling._results = lambda *_: [(INBOX, 0, encode_batch([(b"ben", b"result", (), 1)]))]
    inbox.settling._has_job_results = lambda *_: False
    client = Connection()
    assert attach(inbox, client, work("new")) == [WorkReply, Taken]
    inbox.settle(Settlement(done=((0, 2),)))
    inbox.publish(b"anna")
    client.received.clear()
    inbox.settling.settle(client, 2, SettleMessages(INBOX, 0, "app", (0, 1)), memoryview(b""))
    inbox.turn()
    assert [getattr(one, "error", type(one)) for one in client.received] == [errors.CHECKPOINT_MOVED, Taken]


def test_a_death_costs_an_attempt_only_after_two_crashes(host: Host) -> None:
    """All messages become suspects, which the next worker reports before it starts them."""
    host.submit(0, CommandKind.FEATURE_LEVEL, encode_feature_level(levels.QUEUES), _ignore)
    host.open(b"anna", b"ben", b"carl")
    deaths = [("one", (0,), 0), ("two", (0, 1), 0), ("three", (1,), 0), ("four", (0, 2), 1), ("five", (), 1)]
    for name, begun, used in deaths:
        client = Connection()
        assert attach(host, client, work(name, SESSION_MS)) == [WorkReply, Taken]
        assert client.received[1].orphans == (() if name == "one" else (0, 1, 2))
        host.queues.still_working(client, 1, StillWorking((), (), tuple([(1, Offset(at)) for at in begun])))  # type: ignore[arg-type]
        host.queues.client_closed(client)  # type: ignore[arg-type]
        host.wait(CLOSED_GRACE_S + 1)
        host.wait(1)
        settled = host.machine.settled.find(SettledKey("app", INBOX, 0))
        assert settled is not None
        assert {offset: one.attempts for offset, one in settled.tries.items()} == {0: used, 1: 0, 2: 0}


def test_attach_from_a_closed_client_claims_nothing(inbox: Host) -> None:
    gone, other = Connection(), Connection()
    gone.closed = True
    attach(inbox, gone, work("gone", held=(0,)))
    assert attach(inbox, other, work("other")) == [WorkReply, Taken]


def test_delayed_attach_does_not_hide_later_deliveries(inbox: Host) -> None:
    """A delayed attach request arrives before the worker's current one.

    1. A worker sends an attach request to this node, and the request is delayed.
    2. The worker attaches to the leader and receives messages.
    3. This node becomes the leader, and the delayed request arrives.
    4. The worker attaches to this node and reports the messages that it holds.
    """
    inbox.settle(Settlement(joined=(("one", 60_000),)))
    one, other = Connection(), Connection()
    assert attach(inbox, one, work("one", number=1)) == [WorkReply]
    assert attach(inbox, other, work("other")) == [WorkReply]
    assert attach(inbox, one, work("one", number=2, held=(0, 1))) == [WorkReply]
    assert one.received[0].awaited
    other.received.clear()
    inbox.queues.still_working(one, 1, StillWorking((), (2,)))  # type: ignore[arg-type]
    inbox.turn()
    assert other.received == []
    inbox.settling.settle(one, 1, SettleMessages(INBOX, 0, "app", (Offset(0), Offset(1))), memoryview(b""))  # type: ignore[arg-type]
    inbox.publish(b"anna")
    inbox.turn()
    assert [type(message) for message in (*one.received, *other.received)].count(Taken) == 1


@pytest.mark.parametrize("first", ["lost", "has"])
def test_doubly_claimed_message_is_free_after_both_workers_stop(inbox: Host, first: str) -> None:
    """One of the workers has lost the messages, and its request was delayed for a long time."""
    inbox.settle(Settlement(joined=(("lost", 60_000), ("has", 60_000))))
    clients = {name: Connection() for name in ("lost", "has", "other")}
    assert attach(inbox, clients["other"], work("other")) == [WorkReply]
    for name in (first, *clients.keys() - {first, "other"}):
        assert attach(inbox, clients[name], work(name, held=(0, 1))) == [WorkReply]
    for name in ("lost", "has"):
        inbox.queues.still_working(clients[name], 1, StillWorking((), (1,)))  # type: ignore[arg-type]
    inbox.turn()
    for name, given in (("lost", 0), ("has", 1)):
        inbox.queues.stop(clients[name], 1, StopWork((1,)))  # type: ignore[arg-type]
        inbox.turn()
        assert [type(message) for message in clients["other"].received].count(Taken) == given


def test_deposed_leader_drops_its_workers(inbox: Host) -> None:
    """The worker is already in the log, so no write is needed. But a new leader may be waiting for it to time out."""
    client, again = Connection(), Connection()
    assert attach(inbox, client, work("one")) == [WorkReply, Taken]
    client.closed = True
    inbox.queues.client_closed(client)  # type: ignore[arg-type]
    inbox.alone = True
    assert attach(inbox, again, work("one", number=2, held=(0, 1))) == [errors.TIMEOUT]
    inbox.alone = False
    assert attach(inbox, again, work("one", number=3, held=(0, 1))) == [WorkReply]


def test_retry_cancels_unsent_deliveries_of_its_queue(inbox: Host) -> None:
    client = Connection()
    inbox.publish(b"anna")
    attach(inbox, client, work("one"))
    client.received.clear()
    worker = next(iter(inbox.queues._workers[client].values()))  # type: ignore[index]
    worker._taken = [Offset(2)]
    inbox.settling.settle(client, 1, SettleMessages(INBOX, 0, "app", (), ((Offset(0), 500),)), memoryview(b""))  # type: ignore[arg-type]
    inbox.awake[worker] = None
    inbox.turn()
    assert [type(one) for one in client.received] == [SettleMessagesReply]


def test_returning_worker_receives_nothing_until_confirmed(inbox: Host) -> None:
    """If the worker had to attach again, it would not report those messages as held."""
    client, again = Connection(), Connection()
    assert attach(inbox, client, work("one")) == [WorkReply, Taken]
    client.closed = True
    inbox.queues.client_closed(client)  # type: ignore[arg-type]
    inbox.alone = True
    assert attach(inbox, again, work("one", number=2)) == [errors.TIMEOUT]
    inbox.leading.advance(inbox.now + 0.2)
    inbox.turn()
    assert len(again.received) == 1


def test_stale_attach_is_fenced(inbox: Host) -> None:
    client, other = Connection(), Connection()
    assert attach(inbox, client, work("one", number=2)) == [WorkReply, Taken]
    assert attach(inbox, client, work("one", number=1)) == [errors.CONSUMER_FENCED]
    assert attach(inbox, other, work("other")) == [WorkReply]


def test_unreachable_fenced_reader_keeps_its_queue_temporarily(inbox: Host) -> None:
    old, new = Connection(), Connection()
    assert attach(inbox, old, work("old", queue=b"anna")) == [WorkReply, Taken]
    assert attach(inbox, new, work("new", queue=b"anna")) == [WorkReply]
    old.closed = True
    inbox.queues.client_closed(old)  # type: ignore[arg-type]
    inbox.turn()
    again = Connection()
    assert attach(inbox, again, work("old", number=2, held=(0, 1), queue=b"anna")) == [errors.CONSUMER_FENCED]
    assert [type(one) for one in new.received] == [WorkReply]
    inbox.wait(CLOSED_GRACE_S + 0.1)
    assert [type(one) for one in new.received] == [WorkReply, Taken]


def test_crash_is_counted_although_the_log_is_stalled(inbox: Host) -> None:
    """For example, the disk is full."""
    one, other = Connection(), Connection()
    assert attach(inbox, one, work("one")) == [WorkReply, Taken]
    assert attach(inbox, other, work("other")) == [WorkReply]
    inbox.queues.still_working(one, 1, StillWorking((), started=((1, (0,)),)))  # type: ignore[arg-type]
    one.closed = True
    inbox.queues.client_closed(one)  # type: ignore[arg-type]
    inbox.alone = True
    inbox.wait(CLOSED_GRACE_S + 0.1)
    assert [type(message) for message in other.received] == [WorkReply]
    inbox.alone = False
    inbox.wait(0.2)
    assert [(offset, count) for offset, count, _ in other.received[-1].crashes] == [(0, 1)]


def test_forgotten_worker_expires_despite_other_heartbeats(inbox: Host) -> None:
    client = Connection()
    assert attach(inbox, client, work("forgotten", SESSION_MS, queue=b"anna")) == [WorkReply, Taken]
    assert attach(inbox, client, work("living", SESSION_MS, number=2)) == [WorkReply]
    for _ in range(5):
        inbox.queues.still_working(client, 1, StillWorking((2,)))
        inbox.wait(0.3)
    assert [one.number for one in client.received if isinstance(one, Taken)] == [2]


@pytest.mark.parametrize("majority", [True, False])
def test_many_heartbeats_share_a_barrier_that_follows_them(inbox: Host, majority: bool) -> None:
    clients = [Connection() for _ in range(100)]
    for number, client in enumerate(clients):
        assert attach(inbox, client, work(f"reader-{number}", queue=b"%d" % number)) == [WorkReply]
    inbox.wait(1)
    commands = inbox.counter
    for client in clients:
        client.received.clear()
        inbox.queues.still_working(client, 2, StillWorking((1,)))
    inbox.alone = not majority
    inbox.wait(1)
    answered = sum(client.received == [StillWorkingReply(())] for client in clients)
    assert answered == (len(clients) if majority else PROMPT_PER_TICK)
    assert inbox.counter - commands == PROMPT_PER_TICK + majority
