"""The failures of messages whose receipts the program has dropped.

Each receipt of ``publish_nowait`` has an owner: the attempt or step in which it was published, or else its client.
The owner raises a failure that the program has not read and can no longer read, and does so once.

A ledger holds its receipts while they are pending. Only when a message fails, or an attempt ends, does it let go of
them to learn whether anything else holds them. A successful publish therefore needs no finalizer.

A receipt in a reference cycle only seems to be held. A garbage collection settles that, but takes long. So an owner
waits for such receipts too, and collects only if one fails. The exception is a handler that is known to keep them.
"""

import asyncio
import gc
import weakref
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import ContextVar
from functools import partial
from math import inf

from corgi.base.errors import CorgiError, write_error
lazy from corgi.base.support.formatting import plural
lazy from corgi.client.core.batch import Outcome
lazy from corgi.client.publish.receipts import PendingReceipt, witness_of
lazy from corgi.client.transport.shell import Shell

COLLECTION_INTERVAL_S = 1.0  # the least time between a client's garbage collections for failed messages


class Habit:
    """Whether the handler of a run keeps receipts beyond its attempts. The first that seems to be held decides."""

    keeps_receipts: bool | None = None


class ReceiptOwner:
    """Work that must not count as done before the messages that it has published are stored.

    Attributes:
        ledgers: One for each client through which it has published.
        has_ended: Whether later receipts, from tasks that it has left running, belong to their clients.
    """

    ledgers: tuple[Ledger, ...] = ()
    has_ended = False

    async def await_dropped(self, habit: Habit | None = None) -> None:
        """End, and wait for the messages whose receipts are dropped. Raises CorgiError if one of them has failed."""
        for ledger in self._end():
            if ledger.shell.loop is asyncio.get_running_loop():
                await ledger.end(habit)
            else:
                await asyncio.wrap_future(ledger.end_from_thread(habit))

    def wait_for_dropped(self) -> None:
        """Like ``await_dropped``, in a thread without an event loop."""
        for ledger in self._end():
            ledger.end_from_thread(None).result()

    def _end(self) -> tuple[Ledger, ...]:
        ledgers, self.ledgers, self.has_ended = self.ledgers, (), True
        return ledgers


receipt_owner: ContextVar[ReceiptOwner | None] = ContextVar("corgi_receipt_owner", default=None)
current_owner: Callable[[], ReceiptOwner | None] = receipt_owner.get  # bound once: it is called for every message


class Ledger:
    """The receipts that one owner has got from one client. Use it on that client's event loop.

    Attributes:
        pending: The receipts of each outcome that is not known yet.
    """

    def __init__(self, shell: Shell, of_client: Ledger | None = None) -> None:
        self.shell = shell
        self.pending: dict[Outcome, list[PendingReceipt]] = {}
        self._of_client = of_client
        self._failures = _Failures()
        self._held_failures: set[tuple[Outcome, int]] = set()  # of the receipts that still exist
        self._has_new_failures = False  # since its last collection
        self._collections = 0
        self._collected_at = -inf

    def add(self, receipt: PendingReceipt) -> None:
        outcome = receipt._outcome
        if outcome in self.pending:
            self.pending[outcome].append(receipt)
        else:
            self.pending[outcome] = [receipt]
            outcome.when_done(partial(self._note_outcome, outcome))

    def of(self, owner: ReceiptOwner | None) -> Ledger:
        """Return the ledger for the receipts that ``owner`` gets from this ledger's client."""
        if owner is None or owner.has_ended:
            return self
        for ledger in owner.ledgers:
            if ledger.shell is self.shell:
                return ledger
        owner.ledgers += (ledger := Ledger(self.shell, self),)
        return ledger

    async def take_error(self) -> CorgiError | None:
        """Return the error for the dropped receipts that have failed since the last call."""
        if self._has_new_failures or self.shell.core.closed:
            await self._free_cycles()
        return self._failures.take()

    async def end(self, habit: Habit | None) -> None:
        """Pass the receipts that the program holds to the client, and raise if one of the others fails."""
        assert self._of_client is not None
        if habit is not None and habit.keeps_receipts is None and self._has_held():
            gc.collect()
            habit.keeps_receipts = self._has_held()
        if habit is not None and habit.keeps_receipts:
            for receipts in self.pending.values():
                for held in _take_held(receipts):
                    self._of_client.add(held)
        for outcome in [outcome for outcome, receipts in self.pending.items() if receipts]:
            await self.shell.until(outcome.when_done)
        if self._held_failures:
            await self._free_cycles()
        self._hand_over()

    def end_from_thread(self, habit: Habit | None) -> Future[None]:
        if not self.shell.core.closed:
            return asyncio.run_coroutine_threadsafe(self.end(habit), self.shell.loop)
        self._hand_over()  # every outcome is known, and the event loop may be gone
        ended: Future[None] = Future()
        ended.set_result(None)
        return ended

    async def _free_cycles(self) -> None:
        """Free the failed receipts that only garbage holds. Concurrent callers share one collection."""
        if all(index in outcome.errors_read for outcome, index in self._held_failures.copy()):
            return
        client, clock = self._of_client or self, self.shell.loop.time
        earlier = client._collections
        if not self.shell.core.closed:
            await asyncio.sleep(max(client._collected_at + COLLECTION_INTERVAL_S - clock(), 0))
        if client._collections == earlier:
            gc.collect()
            client._collections, client._collected_at = earlier + 1, clock()
        self._has_new_failures = False

    def _has_held(self) -> bool:
        """Return whether something besides this ledger refers to a pending receipt."""
        for receipts in self.pending.values():
            if held := _take_held(receipts):
                receipts.extend(held)
                return True
        return False

    def _note_outcome(self, outcome: Outcome) -> None:
        receipts = self.pending.pop(outcome)
        if receipts and outcome.observe_error() is not None:
            self._has_new_failures = True
            for receipt in receipts:
                self._held_failures.add((outcome, receipt._index))
                weakref.finalize(witness_of(receipt), self._note_dropped, outcome, receipt._index)
        receipts.clear()

    def _note_dropped(self, outcome: Outcome, index: int) -> None:
        """Record the failure of a receipt that is gone. Any thread may call this."""
        self._held_failures.discard((outcome, index))
        if outcome.error is not None and index not in outcome.errors_read:
            self._failures.add(outcome.topic, outcome.error)
            self.shell.unobserved.add(outcome, 1)

    def _hand_over(self) -> None:
        """Raise the failures so far. Those of receipts that are dropped later are the client's."""
        assert self._of_client is not None
        self._of_client._held_failures |= self._held_failures
        self._held_failures = self._of_client._held_failures
        failures, self._failures = self._failures, self._of_client._failures
        if (error := failures.take()) is not None:
            raise error


class _Failures:
    """A count of failed messages, and the first failure. A program may fail for months without a ``flush``."""

    def __init__(self) -> None:
        self._count = 0
        self._first: tuple[str, CorgiError] | None = None
        self._in_doubt = False

    def add(self, topic: str, error: CorgiError) -> None:
        self._count += 1
        self._in_doubt |= error.in_doubt
        self._first = self._first or (topic, error)

    def take(self) -> CorgiError | None:
        if self._first is None:
            return None
        (topic, first), count, in_doubt = self._first, self._count, self._in_doubt
        self._first, self._count, self._in_doubt = None, 0, False
        text = f"{plural(count, 'message')} of publish_nowait failed, the first for {topic!r}: {first.message}"
        return write_error(CorgiError(first.code, text, hint=first.hint), in_doubt=in_doubt)


def _take_held(receipts: list[PendingReceipt]) -> list[PendingReceipt]:
    """Replace the receipts by copies. Remove and return those whose originals something else holds."""
    known = [(weakref.ref(witness_of(one)), one._outcome, one._index) for one in receipts]
    receipts.clear()
    held = []
    for reference, outcome, index in known:
        if (witness := reference()) is None:
            receipts.append(PendingReceipt(outcome, index))
        else:
            held.append(PendingReceipt(outcome, index, witness))
    return held
