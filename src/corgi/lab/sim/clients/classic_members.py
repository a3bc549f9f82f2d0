"""Members of a classic consumer group that behave like Kafka clients: they join, sync, heartbeat, fetch and commit.

Members leave, vanish, or stall beyond their session and then continue as if nothing had happened. Each committed offset
is a register that must be linearizable, and it may not pass a message that no member received. Further checks compare
the assignments within a generation, and verify that earlier generations are fenced.
"""

from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any, override

from corgi.base import errors
from corgi.base.ids import Offset, TopicId
from corgi.broker.consumers.classic.commits import Committer, Entry, Found
from corgi.broker.consumers.classic.member import Fault, Join, Joined, Sync, Synced
from corgi.broker.consumers.protocol import TYPE, encode_assignment, encode_subscription, partitions_assigned
from corgi.broker.node.node import Node
from corgi.lab.history.model import FAILED, NEVER, OK, OPEN, UNKNOWN, Call, Checkpoint, Handling, Partition
from corgi.lab.sim.clients.client import RECONNECT_S, Client, values_of
from corgi.lab.sim.clients.context import RunContext, Topic
from corgi.lab.sim.clients.producers import PlainProducer
from corgi.lab.sim.clients.sessions import SimSession, awaiting
from corgi.wire.messages import Fetch, FetchReply, WireMessage

GROUP = "classic"
SHARE = 0.15  # of the seeds have one
TOPIC = "classic-input"
PROTOCOL = "range"
WRITE_S = 0.1
BEAT_S = 0.2
SESSION_MS = 1_000
REBALANCE_MS = 1_500
PATIENCE_S = 1.5  # for offset fetches and commits
ANSWER_S = 8.0  # for a join, which waits for other members and for the group's record
FETCH_BYTES = 256 * 1024  # large enough to read a backlog of padded records in time
LIFE_S = 3.0  # mean time until a member leaves, vanishes or stalls
# Errors that guarantee that nothing was written.
_REFUSED = frozenset(
    {Fault.UNKNOWN_MEMBER, Fault.GENERATION_OVER, Fault.REBALANCING, Fault.INSTANCE_FENCED}
    | {errors.NOT_LEADER, errors.CONSUMER_FENCED, errors.OVERLOADED, errors.UNKNOWN_TOPIC, errors.UNKNOWN_PARTITION}
)


class ClassicGroup:
    """The group's members, and the state of its checks."""

    def __init__(self, context: RunContext, chance: Random) -> None:
        self.context = context
        self.topic = Topic(TOPIC, chance.choice((2, 3, 4)))
        self._static = chance.random() < 0.4
        self.members = [
            ClassicMember(self, f"k{number}", f"i{number}" if self._static else "")
            for number in range(chance.choice((1, 2, 3, 3)))
        ]
        self.writer = PlainProducer(context, "kw", WRITE_S, TOPIC)
        self.healed = False
        self.committed: dict[int, int] = {}  # by partition
        self._leaders: dict[int, str] = {}  # by generation
        self._owners: dict[tuple[int, int], str] = {}  # by generation and partition
        self._latest: dict[int, int] = {}  # by partition: the newest generation that read its committed offset

    def start(self) -> None:
        for client in (self.writer, *self.members):
            client.start()

    def heal(self) -> None:
        """Stop members from leaving, vanishing and stalling."""
        self.healed = True

    def idle(self) -> bool:
        """Return whether the committed offsets have passed every acknowledged message."""
        return self.writer.idle() and not self.unfinished()

    def backlog(self) -> dict[int, int]:
        """Return the number of acknowledged messages beyond the committed offset, in each partition that has any."""
        ends: dict[int, int] = {}
        for send in self.context.history.sends:
            if send.partition.topic == TOPIC and send.status == OK and send.offset >= 0:
                number = send.partition.number
                ends[number] = max(ends.get(number, 0), send.offset + len(send.values))
        return {number: left for number, end in ends.items() if (left := end - self.committed.get(number, 0)) > 0}

    def unfinished(self) -> list[str]:
        left = self.backlog()
        return [f"{GROUP} has {left} left after {self.committed}", *map(str, self.members)] if left else []

    def record_results(self) -> None:
        """Add the group's final offsets to the history."""
        for number, offset in sorted(self.committed.items()):
            self.context.history.checkpoints.append(Checkpoint(GROUP, Partition(TOPIC, number), offset))

    def count(self, name: str, by: int = 1) -> None:
        self.context.connections.cluster.count(name, by)

    # ---- checks

    def joined(self, reply: Joined) -> None:
        """Check that a generation has one leader. A static member's next process counts as the same member."""
        leader = reply.leader.rpartition("-")[0] if self._static else reply.leader
        self.count("classic_generations", reply.generation not in self._leaders)
        known = self._leaders.setdefault(reply.generation, leader)
        self.context.tally.judge("split-generation")
        if known != leader:
            text = f"{leader} leads generation {reply.generation} for {reply.member}, {known} for others"
            self.context.violate("split-generation", text)

    def assigned(self, member: ClassicMember) -> None:
        for number in member.positions:
            owner = self._owners.setdefault((member.generation, number), member.identity)
            if owner != member.identity:
                text = f"partition {number} is assigned to {owner} and to {member.identity}"
                self.context.violate("split-generation", f"in generation {member.generation} {text}")

    def read_checkpoint(self, generation: int, number: int, offset: int) -> None:
        self._latest[number] = max(self._latest.get(number, 0), generation)
        if offset > self.committed.get(number, 0):  # the response to its commit was lost
            self.committed[number] = offset

    def latest(self, number: int) -> int:
        """Return the newest generation that has read the offset. A commit from an earlier one must now be refused."""
        return self._latest.get(number, 0)


class ClassicMember(Client):
    """A member and its successors. It sends one request at a time."""

    def __init__(self, group: ClassicGroup, name: str, instance: str) -> None:
        super().__init__(group.context, name)
        self.group = group
        self.instance = instance
        self.positions: dict[int, int] = {}  # the next offset to read in each assigned partition
        self._committed_offsets: dict[int, int] = {}  # the committed offsets, as far as this member knows
        self.generation = -1
        self._begun = 0  # how often it has restarted from the committed offsets
        self._elsewhere: Client | None = None  # reads partitions that its coordinator does not host
        self._member = ""
        self._leader: Joined | None = None  # the join response, if this member must assign
        self._step: Callable[[], None] = self._join
        self._question = 0
        self._asking = False
        self._still_until = 0.0
        self._will_stall = False  # it will stall as soon as it has something to commit
        self._stalled = False  # it has stalled, and will commit without a heartbeat first
        self._changes_at = self.world.now + self.chance.expovariate(1 / LIFE_S)

    @override
    def __str__(self) -> str:
        return f"{self.describe()}: {self._step.__name__} as {self.identity} in generation {self.generation}"

    @property
    def identity(self) -> str:
        return self.instance or self._member

    @override
    def start(self) -> None:
        super().start()
        self.world.after(BEAT_S * self.chance.random(), self._tick)

    @override
    def lost(self) -> None:
        self._asking = False

    @override
    def connected(self) -> None:
        self._asking = False

    def _tick(self) -> None:
        if not self.context.reading:
            return
        self.world.after(BEAT_S * (0.8 + 0.4 * self.chance.random()), self._tick)
        if not self.group.healed and self.world.now > self._changes_at:
            self._change()
        self._go()

    def _go(self) -> None:
        if not self._asking and self.session is not None and self.group.topic.id and self.world.now > self._still_until:
            self._step()

    def _change(self) -> None:
        """Leave, vanish or stall. A successor starts without any state."""
        self._changes_at = self.world.now + self.chance.expovariate(1 / LIFE_S)
        what = self.chance.choice(("leave", "vanish", "still", "still"))
        self.world.note(self.name, what)
        self.group.count(f"classic_{what}")
        if what == "still" or self.session is None:
            self._will_stall = True
            return
        self._still_until = self.world.now + self.chance.choice((0.3, 2.0, 3.5))
        if what == "leave" and self._member:
            who, client = [(self._member, self.instance)], self.session
            client.consult(
                lambda node, _: node.driver.spawn(node.services.classic.leave(client, GROUP, who)), lambda _: None
            )
        elif what == "vanish":
            self.session.vanish()
            self.disconnected(self.session)
        self._forget()

    def _forget(self) -> None:
        self._member, self.generation, self.positions, self._step = "", -1, {}, self._join
        self._question += 1  # pending responses belong to the previous member
        self._asking = False

    def _client(self) -> SimSession:
        assert self.session is not None, "it is connected"
        return self.session

    # ---- requests

    def _consult(self, ask: Callable[[Node, Callable[[Any], None]], None], callback: Callable[[Any], None]) -> None:
        """Send one request. If no response arrives in time, change to another node."""
        session = self._client()
        self._asking = True
        self._question += 1
        number = self._question

        def answered(what: Any) -> None:
            if number == self._question and session is self.session and self._asking:
                self._asking = False
                callback(what)

        def expired() -> None:
            if number == self._question and session is self.session and self._asking:
                self.change_node()

        session.consult(ask, answered)
        self.world.after(ANSWER_S, expired)

    def _fault(self, error: int) -> bool:
        """React to an error, and return whether there was one."""
        if error == errors.OK:
            return False
        self.world.note(self.name, (self._step.__name__, errors.BY_NUMBER[error].code))
        if error == errors.NOT_LEADER:
            self.change_node()
        elif error in (Fault.UNKNOWN_MEMBER, Fault.INSTANCE_FENCED):
            self._forget()
        elif error in (Fault.GENERATION_OVER, Fault.REBALANCING):
            self._step = self._join
        return True

    # ---- membership

    def _join(self) -> None:
        protocols = ((PROTOCOL, encode_subscription([TOPIC])),)
        request = Join(self._member, self.instance, self.name, "host", SESSION_MS, REBALANCE_MS, TYPE, protocols)
        client = self._client()
        refused = partial(Joined, member=request.member)
        self._consult(awaiting(lambda node: node.services.classic.join(client, GROUP, request), refused), self._joined)

    def _joined(self, reply: Joined) -> None:
        if reply.error == Fault.MEMBER_ID_REQUIRED:
            self._member = reply.member
            self._go()
        elif not self._fault(reply.error):
            self.group.joined(reply)
            self._member, self.generation, self.positions = reply.member, reply.generation, {}
            self._leader = reply if reply.leader == reply.member else None
            self._step = self._sync
            self._go()

    def _sync(self) -> None:
        shares: dict[str, list[tuple[str, int]]] = {}
        members = sorted(member for member, _, _ in self._leader.members) if self._leader is not None else []
        for number in range(self.group.topic.open) if members else ():
            shares.setdefault(members[number % len(members)], []).append((TOPIC, number))
        assignments = {member: encode_assignment(share) for member, share in shares.items()}
        request = Sync(self._member, self.instance, self.generation, TYPE, PROTOCOL, assignments)
        client = self._client()
        self._consult(awaiting(lambda node: node.services.classic.sync(client, GROUP, request), Synced), self._synced)

    def _synced(self, reply: Synced) -> None:
        if not self._fault(reply.error):
            self.positions = {number: 0 for _, number in partitions_assigned(reply.assignment)}
            self._committed_offsets = dict(self.positions)
            self.group.assigned(self)
            self._step = self._look_up
            self._go()

    def _beat(self) -> None:
        who, client = (self._member, self.instance), self._client()
        generation = self.generation
        self._consult(
            awaiting(lambda node: node.services.classic.heartbeat(client, GROUP, who, generation), int), self._beaten
        )

    def _beaten(self, error: int) -> None:
        if not self._fault(error) and self.positions:
            self.chance.choice((self._read, self._read, self._commit))()

    # ---- committed offsets

    def _note(self, number: int, action: str, new: int | None = None) -> int:
        """Record the start of an operation on a partition's committed offset. Return its index in the history."""
        calls = self.context.history.calls
        register = f"checkpoint of {GROUP} in {Partition(TOPIC, number)}"
        calls.append(Call(self.name, register, action, None, new, OPEN, self.world.now, NEVER))
        return len(calls) - 1

    def _end(self, place: int, status: str, old: int | None = None) -> None:
        calls = self.context.history.calls
        calls[place] = calls[place]._replace(old=old, status=status, ended=self.world.now)

    def _look_up(self) -> None:
        """Fetch the committed offsets of the assigned partitions."""
        if not self.positions:
            self._step = self._work
            return
        topic, client = self.group.topic.id, self._client()
        units = [(topic, number) for number in self.positions]
        places = {number: self._note(number, "read") for number in self.positions}

        async def fetch(node: Node) -> tuple[int, dict[tuple[TopicId, int], Found]]:
            return errors.OK, await node.services.classic_commits.fetch(client, GROUP, units, PATIENCE_S)

        self._consult(awaiting(fetch, lambda error: (error, {})), lambda reply: self._looked_up(places, *reply))

    def _looked_up(self, places: dict[int, int], error: int, found: dict[tuple[TopicId, int], Found]) -> None:
        if self._fault(error) or any(one.unstable for one in found.values()):
            return
        for number, place in places.items():
            one = found.get((self.group.topic.id, number))
            self._end(place, OK, one.offset if one is not None else None)
            self.positions[number] = self._committed_offsets[number] = one.offset if one is not None else 0
            self.group.read_checkpoint(self.generation, number, self.positions[number])
        self._begun += 1
        self._step = self._work

    def _commit(self) -> None:
        moved = [(number, at) for number, at in sorted(self.positions.items()) if at != self._committed_offsets[number]]
        if not moved:
            return
        entries = [Entry(self.group.topic.id, number, offset, -1, "") for number, offset in moved]
        who = Committer(GROUP, self._member, self.instance, self.generation)
        places = [(entry, self._note(entry.partition, "write", entry.offset)) for entry in entries]
        latest = {number: self.group.latest(number) for number in self.positions}
        client = self._client()
        ask = awaiting(
            lambda node: node.services.classic_commits.commit(client, who, entries, PATIENCE_S),
            lambda error: [error] * len(entries),
        )
        self._consult(ask, lambda found: self._committed(who.generation, places, latest, found))

    def _committed(
        self, generation: int, places: list[tuple[Entry, int]], latest: dict[int, int], found: list[int]
    ) -> None:
        for (entry, place), error in zip(places, found, strict=True):
            if error:
                self._end(place, FAILED if error in _REFUSED else UNKNOWN)
                self.group.count("classic_commits_fenced", generation < latest[entry.partition])
                continue
            self.group.count("classic_commits")
            self._end(place, OK)
            if entry.partition in self._committed_offsets and generation == self.generation:
                self._committed_offsets[entry.partition] = entry.offset
            self.group.committed[entry.partition] = entry.offset
            self.context.tally.judge("stale-commit")
            if generation < latest[entry.partition]:
                text = f"{self.name} moves the checkpoint of partition {entry.partition} in generation {generation}"
                self.context.violate("stale-commit", f"{text}, and {latest[entry.partition]} has read it before")
        next(filter(self._fault, found), None)

    # ---- consuming

    def _work(self) -> None:
        """Send a heartbeat and continue consuming, or commit straight after a stall."""
        hasty, self._stalled = self._stalled, False
        if hasty and self.positions:
            self._commit()
        else:
            self._beat()

    def _read(self) -> None:
        self._fetch(self, dict(sorted(self.positions.items())), len(self.context.nodes))

    def _fetch(self, through: Client, asked: dict[int, int], tries: int) -> None:
        """Fetch from the partitions. Retry those that the node does not host on a second connection, ``tries``
        times."""
        topic, begun = self.group.topic.id, self._begun

        def got(reply: WireMessage | None, payload: bytes) -> None:
            self._got(begun, asked, reply, payload)
            if not isinstance(reply, FetchReply) or not tries:
                return
            parts = zip(asked, reply.partitions, strict=True)
            absent = {number: asked[number] for number, part in parts if part[0] == errors.NOT_LEADER}
            if not absent:
                return
            if self._elsewhere is None:
                self._elsewhere = Client(self.context, f"{self.name} elsewhere")
                self._elsewhere.start()
            elif through is self._elsewhere:
                through.change_node()
            self.world.after(2 * RECONNECT_S, self._fetch, self._elsewhere, absent, tries - 1)

        entries = tuple((topic, number, Offset(position), FETCH_BYTES) for number, position in asked.items())
        through.ask(Fetch(0, 0, FETCH_BYTES, entries), b"", got)

    def _got(self, begun: int, asked: dict[int, int], reply: WireMessage | None, payload: bytes) -> None:
        """Handle a fetch response. ``asked`` has the requested position of each partition."""
        if not isinstance(reply, FetchReply) or begun != self._begun:
            return
        self.context.history.other_operations += 1
        at = 0
        for (number, before), (_, _, _, lengths), onward in zip(
            asked.items(), reply.partitions, reply.onward, strict=True
        ):
            found, position = values_of(payload, lengths, at, before)
            at += sum(lengths)
            if self.positions.get(number) == before:  # otherwise another response has delivered these records
                self._handle(Partition(TOPIC, number), [offset for offset, _ in found])
                self.positions[number] = max(position, onward)
        if self._will_stall and self.positions != self._committed_offsets:
            self._will_stall, self._stalled = False, True
            self._still_until = self.world.now + self.chance.choice((0.3, 2.0, 3.5))

    def _handle(self, partition: Partition, offsets: list[int]) -> None:
        """Record the messages as handled. Each restart from the committed offsets counts as a new process."""
        process, now = f"{self.name}.{self._begun}", self.world.now
        handled = [Handling(GROUP, process, partition, "", offset, now, now) for offset in offsets]
        self.context.history.handlings.extend(handled)
