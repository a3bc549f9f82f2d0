"""Ports: the I/O interfaces that the client core depends on."""

from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol, override

from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.wire.messages import WireMessage

Answer = WireMessage | CorgiError
Done = Callable[[Answer, memoryview], None]  # receives the response and its payload


class Address(NamedTuple):
    """The address on which a node listens for clients."""

    host: str
    port: int

    @override
    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


class Link(Protocol):
    """A hashable connection to a node, after the handshake. Output is sent at the end of the loop iteration.

    ``request`` calls ``done`` exactly once, never before it returns. The argument is the response, the node's
    ErrorReply as a CorgiError, or CorgiError "outcome-unknown" if the link is lost (after ``Client.link_lost``).
    """

    def request(self, message: WireMessage, payload: Sequence[Buffer], done: Done) -> None: ...

    def send_oneway(self, message: WireMessage, payload: Sequence[Buffer] = ()) -> None:
        """Send a message that has no response."""
        ...

    def buffered(self) -> int:
        """Return the bytes not yet accepted by the kernel. ``Client.link_drained`` is called when few remain."""
        ...

    def awaits_answer(self) -> bool:
        """Return whether a request is unanswered."""
        ...

    def heard_at(self) -> float:
        """Return when data last arrived, in the clock's seconds."""
        ...

    def is_cut_off(self) -> bool:
        """Return whether the other machine is known to have stopped acknowledging data."""
        ...

    def close(self) -> None:
        """Close the connection. ``Client.link_lost`` follows."""
        ...


class Dialer(Protocol):
    def dial(self, address: Address) -> None:
        """Start connecting. ``Client.link_up`` or ``Client.dial_failed`` follows, never before this returns."""
        ...


class Clock(Protocol):
    def now(self) -> float:
        """Return monotonic seconds."""
        ...


Chance = Callable[[], float]  # uniform in [0, 1)
