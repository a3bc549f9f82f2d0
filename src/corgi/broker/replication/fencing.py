"""Sealing of fenced commands, so that the state machine refuses them under a later leader.

A node never forwards a fenced command (``service.fence``), but that alone does not keep it out of the log:

1. A leader proposes the command in slot 9, and only its own disk has the vote.
2. Its successor begins in slot 7, and writes slot 8.
3. A third leader finds the vote, and must propose it in slot 9.
"""

from __future__ import annotations

from corgi.base import levels
from corgi.base.command import DATA_HEADER, FENCE, FLAG_FENCED, Buffer, CommandKind, with_guard
from corgi.base.ids import Ballot
from corgi.base.levels import Level
from corgi.core.state.commands import guard_leader_at


def seal(kind: CommandKind, body: Buffer, ballot: Ballot, level: Level) -> tuple[int, Buffer]:
    """Return the flags and the body of a command that carries its ballot, as far as the feature level allows.

    Level 3 has only a guard for DATA commands. A guard makes a command atomic, so independent batches do not get one.
    """
    if level >= levels.FENCED_WRITES:
        return FLAG_FENCED, b"".join((body, FENCE.pack(ballot)))
    if level >= levels.LEADER_GUARDS and kind is CommandKind.DATA:
        guards, records, appends = DATA_HEADER.unpack_from(body)
        if guards or records or appends == 1:
            return 0, with_guard(body, guard_leader_at(ballot))
    return 0, body
