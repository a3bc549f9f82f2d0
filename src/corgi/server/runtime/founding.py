"""The driver of ``paxos.founding``: polls the other members until this node has an incarnation."""

import asyncio
import contextlib
import logging
import random
from collections.abc import Awaitable, Callable, Sequence

from corgi.base.cluster.incarnation import EARLIER_RELEASE, FoundingState
from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId
from corgi.base.support.backoff import Backoff
from corgi.client.tasks import start_task
from corgi.core.paxos.founding import Founding
from corgi.core.paxos.node_messages import PeerHello

POLL_MIN_S = 0.02
POLL_MAX_S = 0.5  # a peer that starts later contacts this node itself
WARN_AFTER_S = 2.0
WARN_AGAIN_S = 30.0

logger = logging.getLogger("corgi.node")

Ask = Callable[[NodeId], Awaitable[CorgiError | None]]  # exchanges states with a peer; returns why that failed


class FoundingDriver:
    """Runs a ``Founding``. ``on_change`` is called after each step that changed its state."""

    def __init__(self, founding: Founding) -> None:
        self.founding = founding
        self.found = asyncio.Event()  # the node has an incarnation, so it may dial its peers
        self.on_change: Callable[[], None] = lambda: None
        self._peers: Sequence[NodeId] = ()
        self._seen = (founding.state, founding.rejoins)
        self._changed = asyncio.Event()  # replaced after each change
        self._tasks: list[asyncio.Task[None]] = []
        if founding.state.incarnation is not None:
            self.found.set()

    @property
    def is_decided(self) -> bool:
        """Whether the node has an incarnation, or has tried every peer and can only wait."""
        founding = self.founding
        waits = founding.rejoins is None and founding.has_tried(self._peers) and not founding.has_quorum
        return self.found.is_set() or waits

    def start(self, peers: Sequence[NodeId], ask: Ask) -> None:
        """Start polling. A node without peers founds its cluster at once. Raises the errors of storing that."""
        self._peers = peers
        self._step(self.founding.advance)
        if not self.found.is_set():
            self._tasks = [start_task(self._poll(peer, ask), name=f"corgi found {peer}") for peer in peers]
            self._tasks.append(start_task(self._warn(), name="corgi founding"))

    def stop(self) -> list[asyncio.Task[None]]:
        """Cancel the polling, and return its tasks."""
        for task in self._tasks:
            task.cancel()
        return self._tasks

    def heard(self, hello: PeerHello) -> None:
        """Process a valid handshake. Raises CorgiError if the new state cannot be stored."""
        self._hear(hello.node, hello.incarnation, hello.founding or EARLIER_RELEASE)

    def acquire(self, upgraded_id: str) -> None:
        """See ``Founding.acquire``."""
        self._step(lambda _: self.founding.acquire(upgraded_id))

    def _hear(self, peer: NodeId, disk: bytes, state: FoundingState) -> None:
        self._step(lambda now: self.founding.heard(peer, disk, state, now))

    def _step(self, step: Callable[[float], None]) -> None:
        try:
            step(asyncio.get_running_loop().time())
        finally:
            founding = self.founding
            if self._seen != (founding.state, founding.rejoins):
                self._seen = (founding.state, founding.rejoins)
                if founding.state.incarnation is not None:
                    self.found.set()
                self._changed.set()
                self._changed = asyncio.Event()
                self.on_change()

    async def _poll(self, peer: NodeId, ask: Ask) -> None:
        backoff = Backoff(POLL_MIN_S, POLL_MAX_S, random.random)
        while not self.found.is_set() and self.founding.rejoins is None:
            changed = self._changed
            error = await ask(peer)
            try:
                if error is not None:
                    verb = "is not reachable" if error.code == "unreachable" else "cannot take part"
                    self.founding.missed(peer, f"{verb} ({error.message})")
                self._step(self.founding.advance)
            except CorgiError as failure:
                self.founding.missed(peer, f"cannot be answered ({failure.message})")
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(changed.wait(), backoff.next())

    async def _warn(self) -> None:
        await asyncio.sleep(WARN_AFTER_S)
        while not self.found.is_set():
            state = self.founding.state
            reasons = "; ".join(self.founding.obstacles()) or "no member has answered yet"
            logger.warning("%s: %s", _WAITING[state.start], reasons)
            await asyncio.sleep(WARN_AGAIN_S)


_WAITING = {
    "if-empty": "waiting for all members, because any of them may have this cluster's data",
    "bootstrap": "waiting for a majority of the members to found the cluster",
    "rejoin": "waiting for a member that has this cluster's data",
}
