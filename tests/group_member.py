"""A protocol-level consumer group member that sends heartbeats and commits over a real connection."""

import zlib
from collections.abc import Callable

import corgi
from corgi.base.errors import CorgiError, error_from_number
from corgi.base.ids import Offset
from corgi.client.transport.requests import ask
from corgi.wire import group_messages as g
from corgi.wire.messages import WireMessage
from waiting import eventually

SESSION_MS = 3_600_000  # it sends heartbeats only on request


class GroupMember:
    """A member that releases a unit as soon as it leaves its assignment.

    ``held`` is the latest assignment. ``taken`` counts the units that were newly assigned to the member.
    """

    def __init__(self, mq: corgi.Corgi, group: str, name: str, *topics: str, slices: int = 1) -> None:
        self.mq = mq
        self.group = group
        self.name = name
        self.topics = topics
        self.slices = slices
        self.epoch = 0
        self.held: dict[g.Unit, g.Assigned] = {}
        self.taken = 0

    async def ask(self, message: WireMessage, judge: Callable[[WireMessage], CorgiError | None]) -> WireMessage:
        shell = self.mq._shell
        home = zlib.crc32(self.group.encode()) % len(shell.core.routing.leaders)
        answer, _ = await ask(shell, message, group=home, judge=judge)
        return answer

    async def beat(self, *, leave: bool = False) -> None:
        """Send a heartbeat and adopt the assignment. Raise CorgiError for a permanent error ("unknown-member")."""
        owned = tuple((*unit, one.owner_epoch) for unit, one in self.held.items())
        message = g.GroupHeartbeat(
            self.group,
            self.name,
            self.epoch,
            self.topics,
            slices=self.slices,
            owned=owned,
            leave=leave,
            session_ms=SESSION_MS,
        )

        def judge(answer: WireMessage) -> CorgiError | None:
            error = error_of(answer)
            return error if error is not None and error.retryable else None

        reply = await self.ask(message, judge)
        error = error_of(reply)
        if error is not None:
            raise error
        assert isinstance(reply, g.GroupHeartbeatReply)
        self.epoch = reply.epoch
        if reply.assignment is not None:
            given = {(one.topic, one.partition, one.slice): one for one in reply.assignment}
            self.taken += sum(self.held.get(unit) is None for unit in given)
            self.held = given

    async def until(self, condition: Callable[[], bool], *others: GroupMember) -> None:
        """Send heartbeats for this member and ``others`` until ``condition`` holds."""

        async def holds_after_heartbeats() -> bool:
            for member in (self, *others):
                await member.beat()
            return condition()

        await eventually(holds_after_heartbeats)

    async def commit(self, unit: g.Unit, offset: int) -> str:
        """Commit an offset. Return the error code, or "" on success."""
        entry = g.CommitEntry(*unit, self.held[unit].owner_epoch, -1, Offset(offset))

        def judge(answer: WireMessage) -> CorgiError | None:
            assert isinstance(answer, g.CommitReply)
            error = error_from_number(answer.entries[0]) if answer.entries[0] else None
            return error if error is not None and error.retryable else None

        reply = await self.ask(g.Commit(self.group, self.name, 10_000, (entry,)), judge)
        assert isinstance(reply, g.CommitReply)
        return error_from_number(reply.entries[0]).code if reply.entries[0] else ""


def error_of(answer: WireMessage) -> CorgiError | None:
    assert isinstance(answer, g.GroupHeartbeatReply)
    return error_from_number(answer.error, answer.message) if answer.error else None
