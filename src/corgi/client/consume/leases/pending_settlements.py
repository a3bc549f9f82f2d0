"""The acknowledgements and retries that a partition's leader has not confirmed, and their division into requests.

A settlement is unsent, in flight or refused. At most one request is in flight. This module does no I/O.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple, cast

from corgi.base.ids import Offset
from corgi.base.jobs.retry_tracebacks import RetryTracebacks, group_tracebacks
from corgi.base.jobs.settlements import Cause
from corgi.base.limits import HEADER_BYTES_MAX, MIB
from corgi.client.consume.result_batches import Result, ResultBatches
from corgi.client.core.queue_workers import WorkerSpec
from corgi.client.publish.transactions import Part
from corgi.wire.queue_messages import SettleMessages

ENTRIES_MAX = 5_000  # acknowledgements, and as many retries, in one request
TEXT_BYTES_MAX = HEADER_BYTES_MAX // 2  # of the reasons and tracebacks in one request
RESULTS_BYTES = MIB  # a request is closed once its results reach this size


class PendingRetry(NamedTuple):
    """A failure that the leader has not confirmed yet. ``postponement`` is the ID of one that costs no attempt."""

    attempt: int
    delay_ms: int
    reason: str
    postponement: int = 0
    traceback: str = ""
    is_wait: bool = False


class SettlementBatch(NamedTuple):
    """The contents of one request. ``parts`` are the encoded results of the acknowledged jobs."""

    acks: tuple[Offset, ...]
    retries: dict[Offset, PendingRetry]
    parts: Sequence[Part]

    def request(self, spec: WorkerSpec, worker: str, resets: int, *, patient: bool) -> SettleMessages:
        """Return the request, whose payload must be the batches of ``parts``."""
        acks, retries, parts = self
        return SettleMessages(
            spec.topic,
            spec.partition,
            spec.group,
            acks,
            tuple([(offset, retry.delay_ms) for offset, retry in retries.items()]),
            tuple([(*part.place, len(part.batch)) for part in parts]) if parts else (),
            worker=worker,
            reasons=tuple([(offset, retry.reason) for offset, retry in retries.items()]),
            attempts=tuple([(offset, retry.attempt) for offset, retry in retries.items()]),
            resets=resets,
            patient=patient,
            postponed=tuple([offset for offset, retry in retries.items() if retry.postponement]),
            cause=Cause.CONSUMER,
            postponement_ids=_postponements_of(retries) if retries else (),
            retry_tracebacks=_tracebacks_of(retries) if retries else (),
            waits=tuple([offset for offset, retry in retries.items() if retry.is_wait]) if retries else (),
        )


class PendingSettlements:
    """The unconfirmed settlements of one attachment. The owner adds to the attributes directly, to save calls.

    Attributes:
        acks: The unsent acknowledgements, in order.
        retries: The unsent retries, in order.
        results: The results of acknowledgements that are unsent or in flight.
        in_flight: The offsets in the unanswered request.
        refused: The offsets whose settlement was invalid, until their messages are given back.
    """

    __slots__ = ("_entries_max", "_sent_results", "acks", "in_flight", "refused", "results", "retries")

    def __init__(self) -> None:
        self.acks: dict[int, None] = {}
        self.retries: dict[int, PendingRetry] = {}
        self.results: dict[int, Result] = {}
        self.in_flight: frozenset[int] = frozenset()
        self.refused: set[int] = set()
        self._entries_max = ENTRIES_MAX
        self._sent_results = False  # in the latest request

    @property
    def count(self) -> int:
        """The number of settlements that are unsent or in flight."""
        return len(self.acks) + len(self.retries) + len(self.in_flight)

    def offsets(self) -> tuple[int, ...]:
        """Return the offsets of all unconfirmed settlements."""
        return *self.acks, *self.retries, *self.in_flight, *self.refused

    def take(self) -> SettlementBatch:
        """Return the settlements for the next request, which are then in flight."""
        acks = cast("tuple[Offset, ...]", tuple(self.acks)[: self._entries_max])
        parts: Sequence[Part] = ()
        if self.results:
            acks, parts = self._with_results(acks)
        self._sent_results = bool(parts)
        space = self._entries_max if self._entries_max == ENTRIES_MAX else self._entries_max - len(acks)
        retries = self._take_retries(space) if self.retries and not parts else {}
        self.in_flight = frozenset((*acks, *retries))
        self._forget_acks(acks)
        return SettlementBatch(acks, retries, parts)

    def answered(self) -> frozenset[int]:
        """End the request in flight, and return its offsets."""
        offsets = self.in_flight
        self.in_flight = frozenset()
        return offsets

    def finish(self, batch: SettlementBatch) -> None:
        """Forget an answered request that will not be repeated."""
        self._entries_max = min(ENTRIES_MAX, 2 * self._entries_max)
        if batch.parts:
            self.forget_results(batch.acks)

    def send_again(self, acks: Sequence[Offset], retries: dict[Offset, PendingRetry]) -> None:
        """Put settlements back, before those that have not been sent yet."""
        self.acks = {**dict.fromkeys(acks), **self.acks}
        self.retries = {**retries, **self.retries}  # type: ignore[dict-item]

    def bisect(self, batch: SettlementBatch) -> None:
        """Send several refused settlements again in halves, so that only the invalid one fails."""
        self._entries_max = (len(batch.acks) + len(batch.retries)) // 2
        self.send_again(batch.acks, batch.retries)

    def forget_results(self, offsets: Iterable[int]) -> None:
        """Forget the results of these jobs, unless they have been acknowledged again."""
        for offset in offsets:
            if offset not in self.acks:
                self.results.pop(offset, None)

    def discard(self) -> None:
        """Forget all settlements that are not in flight, and all results."""
        for collection in (self.acks, self.results, self.retries, self.refused):
            collection.clear()

    def _with_results(self, acks: tuple[Offset, ...]) -> tuple[tuple[Offset, ...], Sequence[Part]]:
        """Return the acknowledgements of the next request, and its results. Either all of them have one, or none.

        A request with results is refused as a whole, and the history shows that its jobs have had results. It carries
        no retries, so the two kinds of request alternate.
        """
        if not acks or acks[0] not in self.results or (self.retries and self._sent_results):
            return tuple([offset for offset in acks if offset not in self.results]), ()
        batches = ResultBatches()
        taken = []
        for offset in filter(self.results.__contains__, acks):
            batches.add(self.results[offset])
            taken.append(offset)
            if batches.bytes >= RESULTS_BYTES:
                break
        return tuple(taken), batches.parts()

    def _forget_acks(self, sent: Sequence[Offset]) -> None:
        if len(sent) == len(self.acks):
            self.acks.clear()
            return
        for offset in sent:
            del self.acks[offset]

    def _take_retries(self, limit: int) -> dict[Offset, PendingRetry]:
        """Remove the next retries, as many as one request has space for."""
        retries: dict[Offset, PendingRetry] = {}
        tracebacks: set[str] = set()
        size = 0
        for offset in list(self.retries)[:limit]:
            retry = retries[Offset(offset)] = self.retries.pop(offset)
            size += len(retry.reason.encode())
            if retry.traceback not in tracebacks:
                tracebacks.add(retry.traceback)
                size += len(retry.traceback.encode())
            if size >= TEXT_BYTES_MAX:
                break
        return retries


def _tracebacks_of(retries: dict[Offset, PendingRetry]) -> RetryTracebacks:
    return group_tracebacks([(offset, retry.traceback) for offset, retry in retries.items()])


def _postponements_of(retries: dict[Offset, PendingRetry]) -> tuple[tuple[Offset, int], ...]:
    return tuple([(offset, retry.postponement) for offset, retry in retries.items() if retry.postponement])
