"""Keeps a client's leases alive from another thread while a handler blocks its event loop.

1. The loop's watcher sees that it has stopped and that a heartbeat is overdue, and starts the client's keeper.
2. The keeper marks all attachments as ``kept``, so that no further message starts, and reads which ones have started.
3. With a client of its own, it attaches under the same worker names, without credit. It reports the started messages
   and those whose settlement is pending. The leaders give the others to other workers.
4. When the loop runs again, it finds the marks. It stops the keeper, drops its unstarted messages and attaches again.

A start marks its message before it checks ``kept``, so either the keeper reports the message, or it does not start.
"""

import asyncio
import logging
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Protocol, cast

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset
from corgi.client.consume.loop_watcher import stand_in_for, watch_loop
from corgi.client.core.queue_workers import LEASE_CHECK_S, Attachment, Listener, QueueWorkers
from corgi.client.transport.shell import Shell
from corgi.wire.queue_messages import Taken

logger = logging.getLogger("corgi.client")

BLOCKED_S = 1.5 * LEASE_CHECK_S  # a running loop advances the workers more often than this
OVERDUE_SHARE = 0.5  # of the session timeout; a heartbeat is due after a third
STOP_CHECK_S = 0.01


class Keepable(Listener, Protocol):
    def busy(self) -> Sequence[Offset]:
        """Return the messages that have started or are being settled. Any thread may call this."""
        ...


def keep_leases(shell: Shell, session_s: float) -> None:
    """Watch the client's event loop until the client is closed."""
    watch_loop(shell, _Keeper, session_s)


class _Keeper:
    def __init__(self, shell: Shell) -> None:
        self._shell = shell
        self._workers = shell.core.queue_workers
        self._thread: threading.Thread | None = None
        self._marking = threading.Lock()
        self._resumed = threading.Event()
        self._keeping = threading.RLock()  # held while the stand-in runs, and while the loop takes over from it
        self._stand_in: QueueWorkers | None = None
        self._twins: dict[Attachment, _Twin] = {}
        self._workers.on_kept = self._reclaim

    def check(self) -> None:
        """Start the keeper's thread if it is needed."""
        if self._is_needed() and not (self._thread and self._thread.is_alive()):
            self._thread = threading.Thread(target=self._run, name="corgi-stand-in", daemon=True)
            with suppress(RuntimeError):  # no thread is available; the next check tries again
                self._thread.start()

    def _is_needed(self) -> bool:
        now = self._shell.precise_time()
        blocked = now - self._workers.advanced_at > BLOCKED_S
        return blocked and any(_is_overdue(work, now) for work in self._workers.attachments())

    # The keeper's thread

    def _run(self) -> None:
        with self._keeping:
            if self._is_needed():
                self._keep(self._workers.attachments(), self._shell.precise_time())

    def _keep(self, works: list[Attachment], now: float) -> None:
        with self._marking:
            self._resumed.clear()
            self._twins = {work: _Twin(work, trusted=work.trusted_at(now)) for work in works}
            for work in works:
                work.kept = True
        try:
            asyncio.run(self._stand_in_until_resumed(list(self._twins.values())))
        except (CorgiError, OSError, RuntimeError) as error:
            logger.warning("the leases cannot be renewed while the event loop is blocked: %s", error)

    async def _stand_in_until_resumed(self, twins: list[_Twin]) -> None:
        shell = stand_in_for(self._shell)
        workers = self._stand_in = shell.core.queue_workers
        workers.stand_in_for(self._workers)
        try:
            shell.core.start()
            for twin in twins:
                twin.begin(workers)
            while not self._resumed.is_set() and self._shell.loop.is_running():  # noqa: ASYNC110 - another thread
                await asyncio.sleep(STOP_CHECK_S)
        finally:
            for twin in twins:
                twin.stopped = True
            with suppress(CorgiError):
                await shell.close()

    # The client's event loop

    def _reclaim(self) -> None:
        with self._marking:
            self._resumed.set()
        with self._keeping:
            twins, self._twins = self._twins, {}
            for work, twin in twins.items():
                twin.listener.withdraw()
                self._workers.reclaim(work, self._stand_in, twin.work)
                if twin.outcome is not None and not work.ended:
                    twin.outcome()
            self._workers.advanced_at = self._shell.precise_time()


def _is_overdue(work: Attachment, now: float) -> bool:
    """Return whether a lease is in danger. Standing in for idle workers would only burden an overloaded loop."""
    age_s = now - work.confirmed_at
    late = work.trusted_at(now) and age_s > work.spec.session_ms / 1000 * OVERDUE_SHARE
    return late and bool(work.listener.held())


class _Twin:
    """The ``Listener`` of the attachment that stands in for one of the blocked client.

    ``outcome`` reports to the original listener what has become of its leases, if they have not lasted.
    """

    def __init__(self, original: Attachment, *, trusted: bool) -> None:
        self.listener = cast("Keepable", original.listener)
        self.work: Attachment | None = None
        self.outcome: Callable[[], None] | None = None if trusted else self.listener.lapsed
        self.stopped = False
        self._original = original
        self._held: Sequence[Offset] = ()

    def begin(self, workers: QueueWorkers) -> None:
        original, self._held = self._original, self.listener.busy()
        work = self.work = workers.begin(original.spec._replace(room=0, sleeps=False), self)
        work.confirmed_at, work.resets = original.confirmed_at, original.resets
        work.spent = original.spent.union(self._held)
        work.continuations = original.continuations
        work.worker_set.term = original.worker_set.term

    def held(self) -> Sequence[Offset]:
        return self._held

    def held_unordered(self) -> Sequence[Offset]:
        return self.listener.held_unordered()

    def queue_of(self, offset: Offset) -> tuple[bytes | None, int]:
        return self.listener.queue_of(offset)

    def started(self, *, unreported: bool) -> Sequence[Offset]:
        return self.listener.started(unreported=False)

    def taken(self, message: Taken, payload: memoryview) -> None: ...

    def attached(self) -> None: ...

    def withdraw(self) -> None:
        """Do nothing, because it holds only messages that have started."""

    def cancel(self, offsets: Sequence[Offset]) -> None:
        """Do nothing: the leader repeats it when the original attaches again."""

    def lapsed(self) -> None:
        self.outcome = self.outcome or self.listener.lapsed

    def lost(self) -> None:
        self.outcome, self._held = self.listener.lost, ()

    def failed(self, error: CorgiError) -> None:
        if error.code == "consumer-fenced" and not self.stopped:
            self.lost()
