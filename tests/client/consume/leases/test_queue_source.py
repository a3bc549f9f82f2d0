"""The queue consumer without a cluster: handling of incoming messages and of lost worker sessions."""

import asyncio
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from corgi.base import levels
from corgi.base.errors import NOT_LEADER, CorgiError
from corgi.base.ids import NodeId, Offset, TopicId
from corgi.base.records import encode_batch
from corgi.client.consume.leases.queue_source import QueueSource
from corgi.client.consume.retry_policy import RetryPolicy
from corgi.client.core.downlink import Downlink
from corgi.client.core.isolation import Isolation
from corgi.client.core.options import ClientOptions
from corgi.client.core.queue_workers import QueueWorkers, WorkerSpec
from corgi.wire.queue_bounds import KEY_BYTES_MAX
from corgi.wire.queue_messages import SettleMessagesReply, StillWorking, StopWork, Taken, Work, WorkEnded, WorkReply

INBOX = TopicId(20)
ASKED = SimpleNamespace(node=NodeId(1))  # the request that a reply answers


class Shell:
    """A fake shell that records requests and ends an event loop iteration on demand."""

    def __init__(self) -> None:
        self.core = self
        self.queue_workers = self
        self.refusal = None
        self.process_name = "test"
        self.on_close: dict[Any, None] = {}
        self.loop = asyncio.get_event_loop()
        self.at_end: list[Any] = []
        self.asked: list[tuple[Any, Any]] = []
        self.renewed: list[Any] = []
        self.stood_still = False
        self.sibling = None
        self.routing = SimpleNamespace(level=levels.NEWEST, downlink=Downlink(), links={NodeId(1): object()})
        self.precise_time = self.loop.time
        self.isolation = Isolation()
        self.begun_ones: list[tuple[int, Any]] = []

    def holds(self, _work: object) -> bool:
        return not self.stood_still

    def renew(self, work: object) -> None:
        self.renewed.append(work)

    def token(self) -> str:
        return "1"

    def begun(self, _work: object, offset: int, then: Any) -> None:
        self.begun_ones.append((offset, then))

    def begin(self, spec: WorkerSpec, _listener: object) -> Any:
        trusted = {"kept": False, "attach_due": False, "trusted_at": lambda _: not self.stood_still}
        return SimpleNamespace(
            spec=spec, number=1, node=NodeId(1), term=1, ended=False, resets=0, spent=set(), known_on=None, **trusted
        )

    def before_end(self, call: Any) -> None:
        self.at_end.append(call)

    def ask(self, message: object, done: Any, **_: object) -> None:
        self.asked.append((message, done))

    def turn(self) -> None:
        calls, self.at_end = self.at_end, []
        for call in calls:
            call()


def taken(first: int, *keys: bytes) -> tuple[Taken, memoryview]:
    batch = bytearray(encode_batch([(key, b"", (), 1) for key in keys]))
    batch[:8] = first.to_bytes(8, "big")
    return Taken(1, (len(batch),), ()), memoryview(batch)


def begin(shell: Any, **options: Any) -> QueueSource:
    route: Any = SimpleNamespace(name="inbox", topic=INBOX, partitions=1, groups=(0,))
    policy = RetryPolicy.from_arguments(5)
    failures: Any = SimpleNamespace(policy=policy, policy_of=lambda _: policy)
    return QueueSource(shell, [route], "app", 1000, failures, prefetch_bytes=1 << 20, **options)


async def test_in_transit_messages_wait_for_a_failed_predecessor() -> None:
    shell: Any = Shell()
    consumer = begin(shell)
    [place] = consumer.partitions
    place.taken(*taken(0, b"anna"))
    first = consumer.take()
    assert first is not None
    consumer.requeue(first, 0.1, "failed")
    place.taken(*taken(1, b"anna", b"ben"))  # sent before the cluster learned of the requeue
    ben = consumer.take()
    assert ben is not None
    assert ben.key == b"ben"
    assert consumer.take() is None
    shell.turn()
    [(_, told)] = shell.asked
    told(ASKED, SettleMessagesReply(0, "", (), 1), memoryview(b""))
    place.taken(*taken(0, b"anna", b"anna"))
    again = consumer.take()
    assert again is not None
    assert again.offset == 0


async def test_a_retry_names_its_attempt() -> None:
    shell: Any = Shell()
    consumer = begin(shell)
    message, payload = taken(0, b"anna")
    consumer.partitions[0].taken(Taken(1, message.lengths, ((Offset(0), 2),)), payload)
    consumer.requeue(consumer.take(), 0.1, "failed")
    shell.turn()
    assert shell.asked[0][0].attempts == ((0, 3),)


async def test_only_unfinished_messages_have_a_queue_to_report() -> None:
    shell: Any = Shell()
    consumer = begin(shell)
    [place] = consumer.partitions
    place.taken(*taken(0, b"anna", b"ben"))
    consumer.ack(consumer.take())
    assert [place.queue_of(Offset(offset)) for offset in (0, 1)] == [(None, 0), (b"ben", 0)]


async def test_stalled_consumer_starts_no_expired_lease() -> None:
    shell: Any = Shell()
    consumer = begin(shell)
    consumer.partitions[0].taken(*taken(0, b"anna"))
    shell.stood_still = True
    assert consumer.take() is None


async def test_revoked_and_redelivered_message_is_handled_once() -> None:
    shell: Any = Shell()
    consumer = begin(shell)
    [place] = consumer.partitions
    place.taken(*taken(0, b"anna"))
    place.lost()
    place.taken(*taken(0, b"anna"))
    message = consumer.take()
    assert message is not None
    assert consumer.take() is None
    place.lost()
    place.taken(*taken(0, b"anna"))
    assert not consumer.holds(message)
    consumer.ack(message)
    shell.turn()
    assert shell.asked == []


@pytest.mark.parametrize(("term", "renewals"), [(1, 0), (2, 1)])
@pytest.mark.parametrize("attached_first", [True, False])
async def test_only_a_new_leader_is_corrected_after_an_acknowledgement(
    term: int, renewals: int, attached_first: bool
) -> None:
    """The attach request listed the message as held, and another node may have processed its acknowledgement."""
    shell: Any = Shell()
    source = begin(shell)
    [partition] = source.partitions
    partition.taken(*taken(0, b"anna"))
    source.ack(partition.open[0])
    shell.turn()
    partition.work.number, partition.work.node = 2, NodeId(0)

    def attach() -> None:
        partition.work.node, partition.work.term = NodeId(1), term
        partition.attached()

    steps = [attach, lambda: shell.asked[0][1](ASKED, SettleMessagesReply(0), memoryview(b""))]
    for step in steps if attached_first else reversed(steps):
        step()
    assert len(shell.renewed) == renewals


async def test_a_refused_entry_does_not_affect_the_rest_of_its_settlement() -> None:
    shell: Any = Shell()
    source = begin(shell)
    source.partitions[0].taken(*taken(0, *[b"key-%d" % number for number in range(16)]))
    for message in list(iter(source.take, None)):
        if message.offset in (5, 11):
            source.requeue(message, 1.0, "failed")
        else:
            source.ack(message)
    stored: list[int] = []
    for _ in range(32):
        shell.turn()
        while shell.asked:
            request, answer = shell.asked.pop()
            retries = [offset for offset, _ in request.again]
            stored += [] if 5 in retries else [*request.done, *retries]
            error = CorgiError("invalid-argument").kind.number if 5 in retries else 0
            answer(ASKED, SettleMessagesReply(error), memoryview(b""))
    assert sorted(stored) == [offset for offset in range(16) if offset != 5]
    assert source.partitions[0].held() == [5], "it is given back only after a pause"
    assert shell.renewed == []


async def test_unstarted_messages_are_returned_and_started_ones_are_kept() -> None:
    shell: Any = Shell()
    source = begin(shell)
    [partition] = source.partitions
    partition.taken(*taken(0, b"anna", b"anna", b"ben", b"ben"))
    started = source.take()
    assert started is not None
    partition.set_credit(0, return_unstarted=True)
    assert (partition.held(), partition.work.spec.room, shell.renewed) == ([0], 0, [partition.work])
    source.ack(started)
    assert source.take() is None
    partition.taken(*taken(1, b"anna", b"ben"))
    assert [message.offset for message in iter(source.take, None)] == [1, 2]


def deliver_suspects(source: QueueSource, *crash_counts: int) -> None:
    offsets = tuple(range(len(crash_counts)))
    message, payload = taken(0, *[b"key-%d" % offset for offset in offsets])
    crashes = tuple((offset, times, 0) for offset, times in enumerate(crash_counts))
    source.partitions[0].taken(msgspec.structs.replace(message, crashes=crashes, orphans=offsets), payload)


def answer(shell: Any, reply: object) -> Any:
    """Send the pending settlements, answer them, and return the request."""
    shell.turn()
    request, done = shell.asked.pop()
    done(ASKED, reply, memoryview(b""))
    return request


async def test_a_suspect_starts_only_after_a_leader_has_confirmed() -> None:
    shell: Any = Shell()
    source, outcomes = begin(shell), []
    [partition] = source.partitions
    deliver_suspects(source, 0, 0)
    assert shell.begun_ones == [], "a prefetched suspect is not reported"
    source.start_suspect(source.take(), outcomes.append)
    shell.begun_ones[0][1](False)  # its leader is gone
    assert (outcomes, partition.started(unreported=False)) == ([], [])
    partition.attached()
    shell.begun_ones[1][1](True)
    assert (outcomes, partition.started(unreported=False)) == ([True], [0])


async def test_a_suspect_whose_lease_lapses_during_the_report_does_not_start() -> None:
    shell: Any = Shell()
    source, outcomes = begin(shell), []
    deliver_suspects(source, 0)
    source.start_suspect(source.take(), outcomes.append)
    source.partitions[0].lapsed()
    shell.begun_ones[0][1](True)
    assert (outcomes, shell.isolation.running) == ([False], {})


async def test_a_suspect_that_crashed_twice_excludes_the_others_until_its_settlement_is_stored() -> None:
    shell: Any = Shell()
    source = begin(shell)
    deliver_suspects(source, 2, 4, 1, 0)
    source.partitions[0].taken(*taken(4, b"never delivered before"))
    rounds = []
    while messages := list(iter(source.take, None)):
        rounds.append([message.offset for message in messages])
        for message in messages:
            source.ack(message)
        assert source.take() is None
        answer(shell, SettleMessagesReply(0))
    assert rounds == [[0], [1], [2, 3, 4]]


async def test_each_start_is_reported_once_for_each_attachment() -> None:
    source = begin(Shell())
    [partition] = source.partitions
    partition.taken(*taken(0, b"anna", b"ben", b"carl"))
    source.ack(source.take())
    source.take()
    assert [partition.started(unreported=True) for _ in range(2)] == [[1], []]
    partition.attached()
    assert partition.started(unreported=True) == [1]


@pytest.mark.parametrize(("survivors", "kept"), [("all", [1, 2]), ("unordered", [2]), ("none", [])])
async def test_a_lapse_keeps_settlements_and_surviving_starts(survivors: str, kept: list[int]) -> None:
    shell: Any = Shell()
    source = begin(shell, survivors=survivors)
    [partition] = source.partitions
    partition.taken(*taken(0, b"anna", b"ben", None, b"ben", b"carl"))
    done, *running = source.take(), source.take(), source.take()
    source.ack(done)
    partition.lapsed()
    assert (sorted(partition.held()), source.take()) == ([0, *kept], None)
    assert not any(map(partition.is_leased, running))
    for message in running:
        source.ack(message)
    assert answer(shell, SettleMessagesReply(0)).done == (0, *kept)


async def test_a_new_delivery_waits_behind_a_lapsed_message_of_its_key() -> None:
    source = begin(Shell())
    [partition] = source.partitions
    partition.taken(*taken(0, b"anna", b"anna"))
    running = source.take()
    partition.lapsed()
    partition.taken(*taken(0, b"anna", b"anna"))
    assert source.take() is None
    source.ack(running)
    assert source.take().offset == 1


@pytest.mark.parametrize("revoked", [False, True])
async def test_a_settlement_is_repeated_through_an_outage_but_not_after_a_reset(revoked: bool) -> None:
    shell: Any = Shell()
    source = begin(shell)
    source.partitions[0].taken(*taken(0, b"anna"))
    source.ack(source.take())
    shell.turn()
    if revoked:
        source.partitions[0].lost()
    answer(shell, CorgiError("timeout"))
    shell.turn()
    assert [request.done for request, _ in shell.asked] == ([] if revoked else [(0,)])


async def test_draining_returns_reserved_messages_and_accepts_no_more() -> None:
    shell: Any = Shell()
    source = begin(shell)
    [partition] = source.partitions
    partition.taken(*taken(0, b"anna", b"ben", b"carl", b"anna"))
    started, reserved = source.take(), source.take(reserve=True)
    source.drain()
    assert (partition.held(), partition.work.spec.room) == ([started.offset], 0)
    assert not partition.start(reserved)
    partition.taken(*taken(4, b"dora"))
    assert source.take() is None


class Consumer:
    """The listener of one worker session."""

    def __init__(self) -> None:
        self.in_hand: tuple[Offset, ...] = ()
        self.running: tuple[Offset, ...] = ()
        self.losses = 0

    def held(self) -> tuple[Offset, ...]:
        return self.in_hand

    def held_unordered(self) -> tuple[Offset, ...]:
        return ()

    def queue_of(self, offset: Offset) -> tuple[bytes | None, int]:
        return bytes(offset), 1

    def lost(self) -> None:
        self.in_hand = ()
        self.losses += 1

    lapsed = lost

    def started(self, *, unreported: bool) -> tuple[Offset, ...]:
        return self.running

    def attached(self) -> None: ...

    def withdraw(self) -> None: ...

    def failed(self, error: CorgiError) -> None:
        raise error


class Core:
    """Queue workers on a manual clock. Their requests are recorded."""

    def __init__(self, session_ms: int = 1000) -> None:
        self.time = 0.0
        self.asked: list[tuple[Work, Any]] = []
        self.link = SimpleNamespace(request=lambda message, _, done: self.beats.append((message, done)))
        self.beats: list[tuple[Any, Any]] = []
        routing: Any = SimpleNamespace(history="", links={NodeId(1): self.link})
        requests: Any = SimpleNamespace(ask=lambda message, done, **_: self.asked.append((message, done)))
        clock: Any = SimpleNamespace(now=lambda: self.time)
        self.queue_workers = QueueWorkers(ClientOptions(), routing, clock, lambda: 0.5, requests, lambda: None)
        self.consumer = Consumer()
        self.work = self.queue_workers.begin(
            WorkerSpec(INBOX, 0, 0, "app", "worker", 9, None, session_ms), self.consumer
        )  # type: ignore[arg-type]

    def go(self, seconds: float) -> None:
        self.time += seconds
        self.queue_workers.advance(self.time)
        self.queue_workers.flush(self.time)

    def attach(self, at: int = -1, *, term: int = 0, awaited: bool = False, resets: int = 0) -> None:
        """Answer the attach request at index ``at``, by default the latest."""
        reply = WorkReply(0, "", 0, term, awaited, resets)
        self.asked[at][1](SimpleNamespace(node=NodeId(1), sent_at=self.time), reply, memoryview(b""))


def test_leases_lost_during_an_attach_cause_another_attach() -> None:
    """Otherwise the leader would still assume that the worker holds the messages listed in its attach request."""
    core = Core()
    core.go(0.0)
    core.attach()
    core.consumer.in_hand = (Offset(7),)
    core.queue_workers.link_lost(NodeId(1))
    core.go(0.0)
    assert core.asked[-1][0].held == (7,)
    core.go(1.2)
    assert core.consumer.losses == 1
    assert core.asked[-1][0].held == ()


def test_a_worker_reports_as_many_requested_keys_as_fit() -> None:
    core = Core()
    core.go(0.0)
    core.attach()
    lengths = (KEY_BYTES_MAX + 1, *range(KEY_BYTES_MAX - 10, KEY_BYTES_MAX), 3)  # each key is as long as its offset
    core.queue_workers.pushed(WorkEnded(core.work.number, NOT_LEADER, "", lengths), memoryview(b""))
    core.go(0.0)
    named = core.asked[-1][0].named
    assert [offset for offset, _, _ in named] == [*lengths[1:9], 3]
    assert named[-1] == (3, bytes(3), 1)


def test_new_leader_is_notified_once_all_workers_have_reattached() -> None:
    core = Core()
    core.queue_workers.begin(core.work.spec._replace(worker="another", queue=b"anna"), Consumer())
    core.go(0.0)
    core.attach(0, term=1)
    core.attach(1, term=2, awaited=True)
    assert core.beats == []
    core.go(0.0)  # the first one attaches again
    core.attach(term=1)
    assert core.beats == []
    core.go(0.1)
    core.attach(term=2, awaited=True)
    [(told, _)] = core.beats
    assert told == StillWorking((), (core.work.number,))


def test_leases_lapse_before_the_session_timeout() -> None:
    core = Core()
    core.go(0.0)
    core.attach()
    core.go(0.8)
    assert core.consumer.losses == 0
    core.go(0.15)
    assert core.consumer.losses == 1


def test_disconnected_worker_lapses_with_the_leaders_timeout() -> None:
    core = Core(session_ms=60_000)
    core.go(0.0)
    core.attach()
    core.queue_workers.link_lost(NodeId(1))
    core.go(2.4)
    assert core.consumer.losses == 0
    core.go(0.2)
    assert core.consumer.losses == 1


def test_deliveries_buffered_during_a_stall_are_dropped() -> None:
    core = Core()
    core.go(0.0)
    core.attach()
    core.time += 3.0  # messages that arrived during the stall are read first
    core.queue_workers.pushed(*taken(0, b"anna"))
    assert core.consumer.losses == 1
    core.go(0.0)
    assert len(core.asked) == 2


def test_ending_during_an_attach_sends_stop_work() -> None:
    core = Core()
    core.go(0.0)
    core.queue_workers.end(core.work)
    core.attach()
    [(message, _)] = core.beats
    assert message == StopWork((1,), spent=())


def test_a_stop_is_complete_only_when_a_pending_attach_has_been_undone() -> None:
    core, stopped = Core(), []
    core.go(0.0)
    core.queue_workers.end(core.work, lambda: stopped.append(True))
    core.attach()
    assert stopped == []
    core.beats[0][1](None, memoryview(b""))
    assert stopped == [True]


def test_starts_are_reported_with_the_next_check() -> None:
    core = Core()
    core.go(0.0)
    core.attach()
    core.consumer.running, core.work.has_started = (Offset(7),), True
    core.go(0.11)
    core.go(0.11)
    assert [message.started for message, _ in core.beats] == [((core.work.number, (7,)),)]


def test_a_reset_during_a_disconnect_revokes_the_leases() -> None:
    core = Core()
    core.go(0.0)
    core.attach()
    core.consumer.in_hand = (Offset(7),)
    core.queue_workers.link_lost(NodeId(1))
    core.go(0.0)
    core.attach(resets=1)
    core.go(0.0)
    assert (core.consumer.losses, core.asked[-1][0].held) == (1, ())


async def test_a_retry_that_overtakes_an_attach_request_corrects_it() -> None:
    """The attach request lists the message as held, which would block its queue."""
    shell: Any = Shell()
    source = begin(shell)
    [partition] = source.partitions
    partition.taken(*taken(0, b"anna"))
    partition.work.node = NodeId(0)
    source.requeue(source.take(), 0.1, "failed")
    answer(shell, SettleMessagesReply(0))
    assert shell.renewed == [partition.work]
