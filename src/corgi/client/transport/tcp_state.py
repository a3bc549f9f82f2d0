"""What the kernel knows about the other end of a TCP connection. Only Linux is asked."""

import socket
import struct
import sys
from typing import Any

UNACKNOWLEDGED_MS = 2_000
UNANSWERED_PROBES = 2  # of a closed receive window; a live machine answers each

_TCP_INFO = struct.Struct("=3xB20xI28xI")  # tcpi_probes, tcpi_unacked and tcpi_last_ack_recv


def is_cut_off(plug: Any) -> bool:
    """Return whether a socket's peer has stopped acknowledging. A peer that merely does not read still acknowledges."""
    if sys.platform != "linux" or plug is None:
        return False
    try:
        info = plug.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        probes, unacknowledged, silent_ms = _TCP_INFO.unpack(info)
    except OSError, struct.error:
        return False
    return bool(silent_ms >= UNACKNOWLEDGED_MS and (unacknowledged or probes >= UNANSWERED_PROBES))
