"""What other nodes forwarded to the leader of a group: each command once, however often it comes.

An origin that waits long for an outcome forwards again, because the first copy may be lost. Here it is known whether it
is: a copy of what waits, or is on its way in the same ballot, would only be written down a second time.
"""

from __future__ import annotations

from collections.abc import Callable

from corgi.base.command import Buffer, peek_command
from corgi.base.ids import Ballot, Origin
from corgi.base.limits import PENDING_BYTES_MAX
from corgi.broker.replication.command_queue import CommandQueue

COMMANDS_MAX = 100_000


class ForwardedCommands:
    """The commands in line, and the ids of those that the leader of ``ballot`` has taken and not applied."""

    __slots__ = ("_ballot", "_bytes", "_held", "queue")

    def __init__(self, large_bytes: int) -> None:
        self._ballot = Ballot(0)
        self._bytes = 0
        self._held: set[tuple[Origin, int]] = set()
        self.queue: CommandQueue[Buffer] = CommandQueue(_itself, large_bytes)

    def __bool__(self) -> bool:
        """There are any that are not applied."""
        return bool(self._held)

    @property
    def waiting(self) -> bool:
        """There are any to be proposed."""
        return self.queue.waiting > 0

    def put(self, command: Buffer, ballot: Ballot) -> bool:
        """Take a command that names ``ballot``, which is led here. False: it is here already, or there is no room; its
        origin tries again later."""
        if ballot != self._ballot:
            self.clear()
            self._ballot = ballot
        _, origin, counter = peek_command(command)
        if (origin, counter) in self._held or self._bytes >= PENDING_BYTES_MAX or len(self._held) >= COMMANDS_MAX:
            return False
        self._held.add((origin, counter))
        self._bytes += len(command)
        self.queue.put(command)
        return True

    def take(self, bytes_max: int, count_max: int, *, large: bool) -> list[Buffer]:
        """The next ones for a value, as ``Line.take``."""
        taken = self.queue.take(bytes_max, count_max, large=large)
        self._bytes -= sum(map(len, taken))
        return taken

    def applied(self, origin: Origin, counter: int) -> None:
        """The state machine knows this one from now on."""
        self._held.discard((origin, counter))

    def clear(self) -> None:
        """Only the ballot that they named could propose them; their origins submit them again."""
        if not self._held and not self.queue.waiting:
            return
        self._held.clear()
        self._bytes = 0
        self.queue = CommandQueue(_itself, self.queue.large_bytes)

    def refuse(self, which: Callable[[Buffer], bool]) -> None:
        """Give up those in line that ``which`` names."""
        if not self.waiting:
            return
        kept = []
        for command in self.queue:
            if which(command):
                self._held.discard(peek_command(command)[1:])
                self._bytes -= len(command)
            else:
                kept.append(command)
        self.queue = CommandQueue(_itself, self.queue.large_bytes, kept)


def _itself(command: Buffer) -> Buffer:
    return command
