"""How long a connection may be silent because of the client's own data.

A ping waits behind everything that was written before it. It is late on a narrow link, and while the node has stopped
reading to apply backpressure. Silence then says nothing about the node, and sending the data again only adds to the
queue. Two other signs still reveal a dead node: the cluster replaces it as leader, or TCP gets no acknowledgements.
"""

from corgi.base.ids import NodeId
from corgi.base.limits import KIB
from corgi.client.core.routing import Routing

PROMPT_BYTES = 16 * KIB  # this much delays no ping
REQUEST_BYTES = 256  # what a request counts besides its payload, since a node also limits their number
SLOWEST_BYTES_PER_S = 8 * KIB
PATIENCE_S = 120.0  # the longest wait for a leader that may be merely slow
LAST_ANSWER_S = 1.0  # how long after its deadline a write that was always refused waits for its last answer


def grace_s(routing: Routing, node: NodeId, unanswered_bytes: int) -> float:
    """Return how much longer than usual a linked node may be silent."""
    link = routing.links[node]
    queued = max(unanswered_bytes, link.buffered()) - PROMPT_BYTES
    is_needed = node in routing.leaders or len(routing.links) == 1
    if queued <= 0 or not is_needed or link.is_cut_off():
        return 0.0
    return min(queued / SLOWEST_BYTES_PER_S, PATIENCE_S)
