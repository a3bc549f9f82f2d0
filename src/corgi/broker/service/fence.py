"""The ``fence`` argument of ``ServiceHost.submit``: under which leader a command may take effect.

By default a command belongs to the ballot in which its node leads the Paxos group. It is never forwarded, and it fails
once that ballot has ended. Otherwise a decision from a leader's memory could overwrite a later one:

1. A leader is cut off, and decides that a worker has left.
2. Its successor attaches that worker and delivers messages to it.
3. The link heals, and the old leader forwards its command, which removes the worker's session.
4. A third leader does not wait for the worker, and delivers its messages to another one.

A service whose memory belongs to a known ballot passes that ballot, because its node may have been elected again since.
A barrier changes nothing, so it is fenced only if it is given a ballot. It then confirms that the ballot still leads.
"""

from enum import Enum

from corgi.base.ids import Ballot


class Unfenced(Enum):
    """The reasons for which a command may be forwarded to any leader."""

    REQUEST = "it carries out a client's request, and depends on no leader's memory"
    GUARDED = "a version, epoch or id in the replicated state decides whether it still applies"
    COPY = "it only appends a copy or a record of an event, which overwrites nothing"


Fence = Ballot | Unfenced | None  # None: the ballot in which this node leads now
