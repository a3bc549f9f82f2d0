"""Deduplication of the commands that followers forward to the leader.

An origin that waits too long for an outcome forwards its command again, because the first copy may be lost. The leader
knows whether it was. It drops a copy of a command that is queued, or in flight in the same ballot, since that copy
would only be written to the log a second time.
"""

from collections.abc import Callable
from math import inf

from corgi.base.cluster.command import Buffer, peek_command
from corgi.base.ids import Ballot, Origin
from corgi.base.limits import PENDING_BYTES_MAX
from corgi.broker.paxos_groups.command_queue import CommandQueue

COMMANDS_MAX = 100_000


class ForwardedCommands:
    """The queue of forwarded commands, and the ids of those that were accepted in this ballot but not yet applied."""

    __slots__ = ("_ballot", "_bytes", "accepted", "queue")

    def __init__(self) -> None:
        self._ballot = Ballot(0)
        self._bytes = 0
        self.accepted: dict[tuple[Origin, int], float] = {}  # with the time of arrival, in that order
        self.queue: CommandQueue[Buffer] = CommandQueue(_identity_function)

    def __bool__(self) -> bool:
        """Return whether any accepted command is not yet applied."""
        return bool(self.accepted)

    @property
    def waiting(self) -> bool:
        """Whether any command is waiting to be proposed."""
        return self.queue.waiting > 0

    @property
    def oldest_at(self) -> float:
        """When the oldest command that is not yet applied has arrived, or infinity."""
        return next(iter(self.accepted.values()), inf)

    def put(self, command: Buffer, ballot: Ballot, now: float) -> bool:
        """Queue a command for ``ballot``, which this node leads.

        Return False if it is a duplicate or the queue is full. Its origin retries later.
        """
        if ballot != self._ballot:
            self.clear()
            self._ballot = ballot
        _, origin, counter = peek_command(command)
        if (origin, counter) in self.accepted or self._bytes >= PENDING_BYTES_MAX or len(self.accepted) >= COMMANDS_MAX:
            return False
        self.accepted[origin, counter] = now
        self._bytes += len(command)
        self.queue.put(command)
        return True

    def take(self, bytes_max: int, count_max: int, size_max: float = inf) -> list[Buffer]:
        """Remove and return the commands for one value, like ``CommandQueue.take``."""
        taken = self.queue.take(bytes_max, count_max, size_max)
        self._bytes -= sum(map(len, taken))
        return taken

    def applied(self, origin: Origin, counter: int) -> None:
        """Forget an applied command. From now on the state machine detects its duplicates."""
        self.accepted.pop((origin, counter), None)

    def clear(self) -> None:
        """Drop all commands. Only the ballot that they name could propose them, so their origins resubmit them."""
        if not self.accepted and not self.queue.waiting:
            return
        self.accepted.clear()
        self._bytes = 0
        self.queue = CommandQueue(_identity_function)

    def refuse(self, which: Callable[[Buffer], bool]) -> None:
        """Drop the queued commands for which ``which`` returns True."""
        if not self.waiting:
            return
        kept = []
        for command in self.queue:
            if which(command):
                self.accepted.pop(peek_command(command)[1:], None)
                self._bytes -= len(command)
            else:
                kept.append(command)
        self.queue = CommandQueue(_identity_function, kept)


def _identity_function(command: Buffer) -> Buffer:
    return command
