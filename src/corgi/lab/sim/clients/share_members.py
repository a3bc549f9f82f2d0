"""Members of a share group that behave like Kafka clients: they fetch messages of queues and acknowledge each.

Members leave, vanish, and stall for longer than their locks last. Using true time and the members' responses, the
checks verify that two members never hold messages of one queue under valid locks, that messages arrive in queue order,
that an accepted message is not redelivered, and that no key waits for a lock of an earlier leader while its holder
fetches from the new one.
"""

from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple, override

from corgi.base import errors
from corgi.base.errors import CorgiError
from corgi.base.records import read_batch
from corgi.broker.queues.shares.sessions import (
    ACCEPT,
    REJECT,
    RELEASE,
    Acknowledgements,
    RequestedPartition,
    SharePart,
    ShareRequest,
)
from corgi.broker.service.group_settings import ATTEMPTS, LOCK, START
from corgi.core.state.queues.settled import Settled, Try
from corgi.lab.history.model import Violation
from corgi.lab.sim.checks.queues import FULL_TABLE, MessageId, QueueHistory
from corgi.lab.sim.checks.true_time import Deadline, Kind
from corgi.lab.sim.clients.client import Client
from corgi.lab.sim.clients.queue_context import SHARE_GROUP, QueueContext
from corgi.lab.sim.clients.sessions import awaiting

LOCK_S = 3.0
TRIES = 4
CUT_OFF_S = 2.5  # a member keeps its locks at least this long after its connection breaks
ANSWER_S = 4.0
WAIT_S = 0.3
LIFE_S = 3.0
PAUSE_S = 0.05

Queue = tuple[int, bytes]  # partition, key


class Held(NamedTuple):
    """A lock that is certainly valid ``until`` (s), granted by the leader with ``ballot``."""

    member: str
    offset: int
    until: float
    ballot: int
    omitted: bool  # from a full retry table, so that only that leader knows it


class Granted(NamedTuple):
    """A lock as the log had it when its member received the message."""

    lock: Try
    until: float
    ballot: int


class ShareGroup:
    """The share group's members, and the state of its checks."""

    def __init__(self, topic: QueueContext, partitions: int) -> None:
        self.topic = topic
        self.context = topic.context
        self.world = topic.world
        chance = self.world.stream("share group")
        self.members = [
            ShareMember(self, f"{SHARE_GROUP}{partition}{name}", partition)
            for partition in range(partitions)
            for name in "ab"[: chance.choice((1, 2, 2))]
        ]
        self.configured = False
        self.open = True
        self._held: dict[Queue, Held] = {}
        self._deleted: set[Held] = set()  # locks whose message is gone
        self._granted: dict[str, dict[int, Granted]] = {}  # the latest locks of each member, by offset
        self.answered: set[tuple[int, int]] = set()  # (partition, offset) that a member accepted
        self._done: dict[Queue, int] = {}  # the newest offset whose acceptance was confirmed

    def start(self) -> None:
        for member in self.members:
            member.start()

    def given(self, member: ShareMember, key: bytes, offset: int, asked_at: float) -> None:
        """Check and record that a member acquired a message."""
        queue, now = (member.partition, key), self.world.now
        ballot = self.topic.term(member.partition).ballot
        held = self._held.get(queue)
        where = f"partition {queue[0]} queue {key.decode()}"
        if held is not None and held.member != member.identity:
            exemption = FULL_TABLE if held.ballot != ballot and held.omitted else ""
            if self._ends_early("share-in-two-hands", held.until, exemption):
                text = f"{where}: {member.identity} has {offset} while {held.member} has {held.offset}"
                self.context.violate("share-in-two-hands", text)
        else:
            self.context.tally.judge("share-in-two-hands")
        if self.context.tally.fails("share-again", offset <= self._done.get(queue, -1)):
            self.context.violate(
                "share-again", f"{where}: {offset} was delivered after {self._done[queue]} was accepted"
            )
        record = self.topic.record(member.partition)
        logged = SHARE_GROUP in record.settled and offset in record.settled[SHARE_GROUP].tries
        omitted = not logged and record.full_tables[SHARE_GROUP].overlaps(asked_at, now)
        self._held[queue] = Held(member.identity, offset, asked_at + LOCK_S, ballot, omitted)
        self.context.connections.cluster.count("share_messages_taken")

    def _ends_early(self, check: str, until: float, exemption: str = "") -> bool:
        """Return whether it violates the check that a lock, which is valid ``until`` then, has ended now."""
        if exemption:
            return self.context.tally.fails(check, self.world.now < until, exemption)
        return self.context.time.too_early(check, Deadline(Kind.DURATION, until - LOCK_S, until), self.world.now)

    def _why_deleted(self, partition: int, offset: int) -> str:
        """Return the exemption, if any, by which this message was deleted although it may have been locked."""
        deleted_at = self.topic.record(partition).deleted.get(offset)
        if deleted_at is None:
            return ""
        if self.context.time.disk_was_full(deleted_at):
            return "full disk"
        return "group not declared" if SHARE_GROUP in self.topic.history.undeclared else ""

    def fetched(
        self,
        member: str,
        partition: int,
        offsets: Collection[int],
        ballot: int,
        asked_at: float,
        *,
        resent: bool = False,
        rejected: Collection[int] = (),
    ) -> None:
        """Check that the leader of ``ballot`` sends a member its locked messages before any others.

        ``resent`` covers the messages that an earlier leader locked for a response that it never sent.
        ``rejected`` has the offsets that the same request has rejected, which the leader must not send again.
        """
        granted, tries = self._granted.setdefault(member, {}), self._locks(partition)
        earlier = [offset for offset, one in granted.items() if one.ballot < ballot and one.lock == tries.get(offset)]
        earlier = [offset for offset in earlier if offset not in rejected]
        passed_over = not resent and not any(offset in granted for offset in offsets)
        self.context.tally.judge("share-stalled", 0 if passed_over else len(earlier))
        for at in earlier if passed_over else ():
            if self._ends_early("share-stalled", granted[at].until, self._why_deleted(partition, at)):
                text = f"{member} received {sorted(offsets)}, while {at} waits for its lock to expire"
                self.context.violate("share-stalled", text)
                return
        for offset in offsets:
            if (lock := tries.get(offset)) is not None and lock.holder:
                granted[offset] = Granted(lock, asked_at + LOCK_S, ballot)

    def check_locks(self) -> None:
        """Check that retention has deleted no message under a valid lock, for which a new leader would stall."""
        for (partition, _), held in self._held.items():
            if held.offset not in self.topic.record(partition).deleted:
                self.context.tally.judge("share-lock-lost")
            elif held not in self._deleted:
                self._deleted.add(held)
                exemption = FULL_TABLE if held.omitted else self._why_deleted(partition, held.offset)
                if self._ends_early("share-lock-lost", held.until, exemption):
                    text = f"partition {partition}: {held.offset} was deleted while {held.member} held it"
                    self.context.violate("share-lock-lost", text)

    def _locks(self, partition: int) -> Mapping[int, Try]:
        return (self.topic.record(partition).settled.get(SHARE_GROUP) or Settled()).tries

    def verify(self, history: QueueHistory) -> list[Violation]:
        """Check that every message was accepted, dead-lettered or legitimately dropped."""
        for partition, messages in history.stored.items():
            for offset, value in messages:
                lost = (partition, offset) not in self.answered and not history.dead[SHARE_GROUP][value]
                exemption = history.why_dropped(MessageId(SHARE_GROUP, partition, offset), value)
                if history.tally.fails("share-lost", lost, exemption):
                    text = f"partition {partition}: {offset} was neither accepted nor dead-lettered"
                    return [Violation("share-lost", text, self.world.now)]
        return []

    def answers(self, member: ShareMember, key: bytes) -> None:
        """Record that the member no longer works on this queue."""
        held = self._held.get((member.partition, key))
        if held is not None and held.member == member.identity:
            del self._held[member.partition, key]

    def left(self, member: ShareMember) -> None:
        """Release all locks of a member that leaves, including those from earlier connections."""
        self._held = {queue: held for queue, held in self._held.items() if held.member != member.identity}

    def cut_off(self, member: ShareMember) -> None:
        """Shorten the locks of a member whose connection broke."""
        until = self.world.now + CUT_OFF_S
        for queue, held in self._held.items():
            if held.member == member.identity:
                self._held[queue] = held._replace(until=min(held.until, until))

    def done(self, partition: int, key: bytes, offset: int) -> None:
        """Record that the cluster confirmed the acceptance of a message."""
        queue = partition, key
        self._done[queue] = max(self._done.get(queue, -1), offset)


class ShareMember(Client):
    """A member that reads one partition, and its successors. It sends one request at a time."""

    def __init__(self, group: ShareGroup, name: str, partition: int) -> None:
        super().__init__(group.context, name)
        self.group = group
        self.partition = partition
        self._lives = 1
        self._epoch = 0
        self._asking = False
        self._question = 0
        self._has: dict[int, bytes] = {}  # keys, by offset
        self._still_until = 0.0
        self._changes_at = 0.0
        self._acknowledges_apart = self.world.stream(f"{name} requests").random() < 1 / 3  # as librdkafka does

    @property
    def identity(self) -> str:
        return f"{self.name}.{self._lives}"

    @override
    def start(self) -> None:
        super().start()
        self._changes_at = self.world.now + self.chance.expovariate(1 / LIFE_S)
        self.world.after(PAUSE_S * self.chance.random(), self._tick)

    @override
    def lost(self) -> None:
        """Forget the held messages. Their locks remain, but the share session is gone."""
        self.group.cut_off(self)
        self._asking = False
        self._epoch = 0
        self._has.clear()

    def _tick(self) -> None:
        if not self.group.open:
            return
        self.world.after(PAUSE_S * (0.5 + self.chance.random()), self._tick)
        if not self.group.topic.healed and self.world.now > self._changes_at:
            self._change()
        if not self._asking and self.session is not None and self.world.now > self._still_until:
            if self.group.configured:
                self._ask()
            else:
                self._configure()

    def _change(self) -> None:
        """Leave, vanish or stall."""
        self._changes_at = self.world.now + self.chance.expovariate(1 / LIFE_S)
        what = self.chance.choice(("leave", "vanish", "still"))
        self.context.connections.cluster.count(f"share_members_{what}")
        if what == "still":
            self._still_until = self.world.now + self.chance.choice((0.5, LOCK_S + 2.0))
            return
        if self.session is not None:
            for key in self._has.values():
                self.group.answers(self, key)
            if what == "leave" and self._epoch:
                self.group.left(self)
                self._request({}, epoch=-1)
            session = self.session
            if what == "vanish":
                session.vanish()
                self.disconnected(session)
        self.lost()
        self._question += 1
        self._lives += 1

    # ---- requests

    def _configure(self) -> None:
        settings = {LOCK: str(int(LOCK_S * 1000)), ATTEMPTS: str(TRIES), START: "earliest"}
        session = self.session
        assert session is not None, "it is connected"

        def reply(error: int) -> None:
            self._asking = False
            if error:
                self.change_node()
            else:
                self.group.configured = True

        self._asking = True
        configure = awaiting(lambda node: node.services.group_configs.configure(SHARE_GROUP, settings), int)
        session.consult(configure, self._only(reply))

    def _ask(self) -> None:
        """Acknowledge most of the held messages and fetch more."""
        kinds: dict[int, int] = {}
        for offset, key in list(self._has.items()):
            if self.chance.random() < 0.9:
                kinds[offset] = self.chance.choice((ACCEPT,) * 18 + (RELEASE, REJECT))
                self.group.answers(self, key)
                if kinds[offset] == ACCEPT:
                    self.group.answered.add((self.partition, offset))
        self._asking = True
        self._request(kinds, self._epoch)

    def _request(self, kinds: dict[int, int], epoch: int) -> None:
        session = self.session
        assert session is not None, "it is connected"
        answers = [Acknowledgements(offset, offset, (kind,)) for offset, kind in kinds.items()]
        part = RequestedPartition(self.group.topic.topic, self.partition, answers)
        most = self.chance.choice((1, 5, 50))
        fetch = epoch >= 0
        if self._acknowledges_apart:
            most, fetch = 1, fetch and not (kinds and epoch)
        request = ShareRequest(SHARE_GROUP, self.identity, epoch, (part,), (), fetch, most, 1 << 16, WAIT_S)
        asked_at = self.world.now
        keys = {offset: self._has.pop(offset) for offset in kinds}
        rejected = [offset for offset, kind in kinds.items() if kind == REJECT]
        fetched = partial(self.group.fetched, request.member, self.partition, rejected=rejected)

        def ask(node: Any, done: Any) -> None:
            def answered(parts: Sequence[SharePart]) -> None:
                for one in parts:
                    if one.acquired and one.share is not None:
                        offsets = [at for some in one.acquired for at in range(some.first, some.last + 1)]
                        fetched(offsets, one.share.at.part.ballot, asked_at, resent=one.resent)
                done(parts)

            try:
                node.services.shares.exchange(session, request, answered)
            except CorgiError as error:
                done(error)

        if epoch < 0:
            session.consult(ask, lambda _: None)
            return
        self._epoch += 1
        session.consult(ask, self._only(lambda reply: self._answered(reply, kinds, keys, asked_at)))

    def _only(self, reply: Any) -> Any:
        """Wrap a callback so that it gets only the latest request's response. Change nodes if none arrives in time."""
        self._question += 1
        number, session = self._question, self.session

        def answered(what: Any) -> None:
            if number == self._question and session is self.session and self._asking:
                reply(what)

        def expired() -> None:
            if number == self._question and session is self.session and self._asking:
                self.change_node()

        self.world.after(ANSWER_S, expired)
        return answered

    def _answered(
        self, reply: CorgiError | Sequence[SharePart], kinds: dict[int, int], keys: dict[int, bytes], asked_at: float
    ) -> None:
        self._asking = False
        if isinstance(reply, CorgiError):
            self.lost()
            return
        for part in reply:
            for offset, kind in kinds.items():
                if kind == ACCEPT and not part.ack_error:
                    self.group.done(self.partition, keys[offset], offset)
            if part.error or part.ack_error:
                self.world.note(self.name, [errors.BY_NUMBER[one].code for one in (part.error, part.ack_error) if one])
                self.change_node()
                return
            if part.acquired:
                self._take(part, asked_at)

    def _take(self, part: SharePart, asked_at: float) -> None:
        data = b"".join(map(bytes, part.buffers))
        mine = {offset for one in part.acquired for offset in range(one.first, one.last + 1)}
        at = 0
        while at < len(data):
            length = 12 + int.from_bytes(data[at + 8 : at + 12])
            for record in read_batch(data[at : at + length]):
                mine.remove(record.offset)
                self._has[record.offset] = record.key or b""
                self.group.given(self, record.key or b"", record.offset, asked_at)
            at += length
        if mine:
            self.context.violate("corrupt-read", f"{self.identity} was given {sorted(mine)}, and no records of them")
