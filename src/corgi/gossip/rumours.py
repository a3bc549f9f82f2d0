"""What is new, on its way to everybody: it rides on packets that are sent anyway, within a number of bytes a second.

A rumour reaches everybody after about log n rounds (SWIM), so each member repeats it in proportion to that, new ones
first. A ping or its answer always leaves. What it costs is taken from a credit that grows with time, and rumours ride
along as far as the credit goes.
"""

from __future__ import annotations

from collections import OrderedDict

from corgi.base.gossip import NOBODY, RUMOURS_MAX, Rumour, Status
from corgi.base.ids import NodeId
from corgi.base.limits import GOSSIP_BYTES_S

PACKET_BYTES = 100  # about, without rumours, with its frame and the headers of TCP and IP
RUMOUR_BYTES = 8
CREDIT_BYTES_MAX = 1_800  # that may be saved up, or owed


class Rumours:
    """The rumours that this member still passes on, and how often it still will."""

    def __init__(self) -> None:
        self._waiting: OrderedDict[tuple[NodeId, NodeId], tuple[Rumour, int]] = OrderedDict()
        self._credit = 0.0

    @property
    def free(self) -> bool:
        """Whether a packet may be sent that could wait."""
        return self._credit > 0

    def earn(self, seconds: float) -> None:
        self._credit = min(max(self._credit, -CREDIT_BYTES_MAX) + GOSSIP_BYTES_S * seconds, CREDIT_BYTES_MAX)

    def put(self, rumour: Rumour, times: int) -> None:
        """It takes the place of an older one on the same node; a suspicion, of one by the same accuser."""
        key = rumour.node, rumour.by if rumour.status == Status.SUSPECT else NOBODY
        self._waiting[key] = rumour, times
        self._waiting.move_to_end(key, last=False)

    def drop(self, node: NodeId, accuser: NodeId = NOBODY) -> None:
        """It no longer holds."""
        self._waiting.pop((node, accuser), None)

    def pick(self, *first: Rumour) -> tuple[Rumour, ...]:
        """Pay for one packet; its rumours, which begin with these."""
        picked = list(first)
        for _ in range(min(len(self._waiting), int(self._credit / RUMOUR_BYTES), RUMOURS_MAX - len(first))):
            key, (rumour, times) = self._waiting.popitem(last=False)
            picked.append(rumour)
            if times > 1:
                self._waiting[key] = rumour, times - 1
        self._credit -= PACKET_BYTES + RUMOUR_BYTES * len(picked)
        return tuple(picked)
