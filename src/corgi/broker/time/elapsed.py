"""The elapsed time of Paxos groups, which measures leases, backoffs and other durations (ADR 12).

No wall clock affects it. Below ``levels.ELAPSED_TIME``, log time takes its place.
"""

from collections.abc import Sequence

from corgi.base import levels
from corgi.base.cluster.command import ANY_WRITER, PASSED_MS_MAX, Buffer, encode_value, writer_of
from corgi.base.ids import Elapsed, GroupId
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.paxos_groups.group import Group


class ElapsedTime:
    """Reads elapsed time, and writes it into the values that this node proposes."""

    def __init__(self, ctx: NodeContext) -> None:
        self._ctx = ctx

    def now_ms(self, number: GroupId) -> Elapsed:
        """Return the present in a hosted group. Only the leader's result may be used for a new deadline."""
        group = self._ctx.groups[number]
        machine = group.machine
        if machine.level < levels.ELAPSED_TIME:  # it stands still while log time is ahead
            return Elapsed(max(self._ctx.wall_ms(), machine.log_time_ms))
        return Elapsed(machine.elapsed_ms + int(self._ctx.clock.now() * 1000) - group.stopwatch.applied_at)

    def first_value(self, group: Group, command: Buffer, *, follows_applied: bool) -> bytes:
        """Encode the value that begins a term. It carries time only if this node has applied its predecessor."""
        group.stopwatch.begin_term(follows_applied=follows_applied)
        return self.value(group, self._ctx.log_ms(), [command], None)

    def value(self, group: Group, date_ms: int, commands: Sequence[Buffer], ballot: int | None) -> bytes:
        """Encode the next value of this term.

        It names its ballot, because a later leader may choose it after values that have covered the same time.
        """
        stopwatch, now_ms = group.stopwatch, int(self._ctx.clock.now() * 1000)
        if group.machine.level < levels.ELAPSED_TIME:
            value = encode_value(date_ms, commands)
        else:
            passed_ms = min(now_ms - stopwatch.proposed_at, PASSED_MS_MAX) if stopwatch.running else 0
            writer = ANY_WRITER if ballot is None else writer_of(ballot)
            value = encode_value(date_ms, commands, passed_ms, writer)
        stopwatch.proposed(value, now_ms)
        return value
