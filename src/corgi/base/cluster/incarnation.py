"""The incarnation of a cluster, and the state with which a node takes part in founding one (ADR 32).

A cluster id comes from the configuration, so it is the same after all disks were replaced. An incarnation names one
history under that id. It is created when a cluster is founded, restored from a backup, or recovered from survivors.
"""

from functools import lru_cache
from hashlib import blake2b
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId
from corgi.base.limits import FOUNDERS_MAX

UPGRADED = "upgraded-"  # prefix of the id that a cluster of an earlier release acquires at feature level 4
HISTORY_BYTES = 8
LOST_EPOCHS_MAX = 100_000  # a restore or a recovery skips this many leader epochs, which the old history may have used
REPLACED_MAX = 32  # earlier incarnations that a recovered cluster remembers

_Text = Annotated[str, Meta(max_length=64)]
_Founders = Annotated[tuple[NodeId, ...], Meta(max_length=FOUNDERS_MAX)]
FoundingBallot = tuple[Annotated[int, Meta(ge=0, le=2**62)], _Text]  # a round, and the disk of its proposer
NO_BALLOT: FoundingBallot = (0, "")

# How a node without an incarnation was started:
# - "if-empty": by a fixed command line. It founds a cluster only together with all members.
# - "bootstrap": by an operator's statement that this is the first start. A majority suffices.
# - "rejoin": to replace a lost disk. It never founds a cluster.
Start = Literal["if-empty", "bootstrap", "rejoin"]


class Incarnation(msgspec.Struct, frozen=True, omit_defaults=True):
    """One history of a cluster.

    Attributes:
        id: Random. It is "" in a cluster of an earlier release until that reaches feature level 4.
        founders: The nodes that first hosted the Paxos groups.
        disks: The disk of each founder that took part in the founding.
        origin: The id of the backup that the history starts from, or "".
        replaces: The ids of the incarnations that this one was recovered from. Their nodes are fenced.
    """

    id: _Text = ""
    founders: _Founders = ()
    disks: Annotated[tuple[tuple[NodeId, _Text], ...], Meta(max_length=FOUNDERS_MAX)] = ()
    origin: _Text = ""
    replaces: Annotated[tuple[_Text, ...], Meta(max_length=REPLACED_MAX)] = ()

    @property
    def is_original(self) -> bool:
        """Whether the history is known to have begun without a restore or a recovery.

        A node that has joined knows only the id, until a peer shows it the rest.
        """
        if not self.id or self.id.startswith(UPGRADED):
            return True
        return bool(self.founders) and not (self.origin or self.replaces)


class FoundingState(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a node stores about its incarnation, and shows in peer handshakes.

    Attributes:
        incarnation: None until the node has founded or found its cluster. The fields from ``start`` on are used only
            until then.
        fenced: The incarnation was replaced, so the node must not run.
        recovering: The disk is new and has not voted yet. Only reported to peers; not stored here.
        founders: The members that the node would found the cluster with. Later only reported to peers.
        origin: The id of the backup that the folder was restored from, or "".
        promised: The highest ballot that the node has seen.
        accepted: The ballot in which it accepted ``proposal``.
    """

    incarnation: Incarnation | None = None
    fenced: bool = False
    recovering: bool = False
    start: Start = "rejoin"
    founders: _Founders = ()
    origin: _Text = ""
    promised: FoundingBallot = NO_BALLOT
    accepted: FoundingBallot = NO_BALLOT
    proposal: Incarnation | None = None

    @property
    def vacant(self) -> bool:
        """Whether the node only waits to found a cluster, and no peer relies on it. Its folder counts as empty."""
        return self.start == "if-empty" and not self.origin and self.promised == NO_BALLOT


EARLIER_RELEASE = FoundingState(Incarnation())  # the state of a node that stores or sends none


def same_history(one: str, other: str) -> bool:
    """Return whether two incarnation ids name the same history.

    A node of an upgraded cluster learns its id from the log, so it must be able to connect before it has one.
    """
    return one == other or ("" in (one, other) and (one or other).startswith(UPGRADED))


@lru_cache(maxsize=64)
def history_id(cluster: str, incarnation: str) -> str:
    """Return the name of a history in handles that outlast a connection, such as receipts.

    It covers the cluster id, because all upgraded clusters count as the incarnation "".
    """
    name = f"{cluster}/{'' if incarnation.startswith(UPGRADED) else incarnation}"
    return blake2b(name.encode(), digest_size=HISTORY_BYTES).hexdigest()


def foreign_receipt() -> CorgiError:
    """Return the error for a receipt that names another history."""
    text = "the receipt is from another cluster, or from before this one was recovered"
    return CorgiError("not-delivered", text, hint="if the message still exists, it is delivered again")
