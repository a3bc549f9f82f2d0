"""Dissemination of rumours, piggybacked on other packets within a bandwidth budget.

A rumour reaches all members after about log n rounds (SWIM), so each member repeats it in proportion to log n, newest
first. Pings and ACKs are always sent. Their size is charged to a token bucket, and rumours are attached while credit
remains.
"""

from collections import OrderedDict

from corgi.base.cluster.gossip import NOBODY, RUMOURS_MAX, Rumour, Status
from corgi.base.ids import NodeId
from corgi.base.limits import GOSSIP_BYTES_S

PACKET_BYTES = 100  # approximate size without rumours, including the frame and the TCP and IP headers
RUMOUR_BYTES = 8
CREDIT_BYTES_MAX = 1_800  # maximum credit, and maximum debt


class Rumours:
    """The rumours that this member is still spreading, each with its remaining number of transmissions."""

    def __init__(self) -> None:
        self._waiting: OrderedDict[tuple[NodeId, NodeId], tuple[Rumour, int]] = OrderedDict()
        self._credit = 0.0

    @property
    def free(self) -> bool:
        """Whether there is credit for an optional packet."""
        return self._credit > 0

    def earn(self, seconds: float) -> None:
        self._credit = min(max(self._credit, -CREDIT_BYTES_MAX) + GOSSIP_BYTES_S * seconds, CREDIT_BYTES_MAX)

    def put(self, rumour: Rumour, times: int) -> None:
        """Queue a rumour, replacing an older one about the same node. Suspicions are kept per accuser."""
        key = rumour.node, rumour.by if rumour.status == Status.SUSPECT else NOBODY
        self._waiting[key] = rumour, times
        self._waiting.move_to_end(key, last=False)

    def drop(self, node: NodeId, accuser: NodeId = NOBODY) -> None:
        """Stop spreading an obsolete rumour."""
        self._waiting.pop((node, accuser), None)

    def pick(self, *first: Rumour) -> tuple[Rumour, ...]:
        """Charge for one packet and return its rumours, starting with ``first``."""
        picked = list(first)
        for _ in range(min(len(self._waiting), int(self._credit / RUMOUR_BYTES), RUMOURS_MAX - len(first))):
            key, (rumour, times) = self._waiting.popitem(last=False)
            picked.append(rumour)
            if times > 1:
                self._waiting[key] = rumour, times - 1
        self._credit -= PACKET_BYTES + RUMOUR_BYTES * len(picked)
        return tuple(picked)
