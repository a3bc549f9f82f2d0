"""Sealing of fenced commands, so that the state machine refuses them under a later leader.

A node never forwards a fenced command (``service.fence``), but that alone does not keep it out of the log:

1. A leader proposes the command in slot 9, and only its own disk has the vote.
2. Its successor begins in slot 7, and writes slot 8.
3. A third leader finds the vote, and must propose it in slot 9.
"""

from corgi.base import levels
from corgi.base.cluster.command import FENCE, FLAG_FENCED, Buffer
from corgi.base.ids import Ballot
from corgi.base.levels import Level


def seal(body: Buffer, ballot: Ballot, level: Level) -> tuple[int, Buffer]:
    """Return the flags and the body of a command that carries its ballot, if the feature level allows that.

    Only the commands that pass the gate can find a level that does not.
    """
    if level >= levels.FENCED_WRITES:
        return FLAG_FENCED, b"".join((body, FENCE.pack(ballot)))
    return 0, body
