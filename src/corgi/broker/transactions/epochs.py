"""Transactions that are numbered by their producer's epoch, as in Kafka's transaction protocol 2 (KIP-890).

The write that decides a transaction also begins the next epoch. A delayed request of that transaction is then fenced,
and cannot join or end the next one. The record keeps the previous epoch until the next transaction is opened, so that
a repeated request gets the same answer. A timeout begins the next epoch too, and counts as the producer's abort.

Invariant: at most one transaction is decided here for each producer ID and epoch.
"""

from msgspec.structs import replace

from corgi.broker.service.host import ServiceHost
from corgi.broker.service.new_producers import NewProducers
from corgi.broker.service.producer_names import ProducerNameLog
from corgi.broker.transactions.attempts import Attempts
from corgi.broker.transactions.decisions import Decisions
from corgi.broker.transactions.fencing import Producer
from corgi.broker.transactions.record_checks import OPEN_OR_NEXT, check_outcome, has_timed_out, mismatch_of
from corgi.broker.transactions.record_format import Phase, TransactionState
from corgi.broker.transactions.records import unless_overtaken
from corgi.broker.transactions.transactions import Transactions
from corgi.core.state.atomic.transaction_rules import EPOCH_MAX
from corgi.core.state.metadata.producer_names import EPOCHS_PER_NAME
from corgi.wire.transaction_messages import EndTransaction, OpenTransaction


class Epochs:
    """Ends transactions by moving their producer to its next epoch."""

    def __init__(
        self,
        host: ServiceHost,
        transactions: Transactions,
        decisions: Decisions,
        producers: NewProducers,
        names: ProducerNameLog,
    ) -> None:
        self._host = host
        self._transactions = transactions
        self._decisions = decisions
        self._producers = producers
        self._names = names

    async def end(self, message: EndTransaction, client: str) -> TransactionState:
        """Commit or abort, and wait for the markers. Return the record, with the producer's next ID and epoch.

        ``client`` is the producer's name in traces.
        """
        name = message.name
        decisions = self._decisions
        attempts = Attempts(self._host, decisions, name, message.timeout_ms)
        producer = (message.producer_id, message.producer_epoch)
        while True:
            record = await attempts.read()
            is_aborted = not message.commit and has_timed_out(record, producer)
            if record is None or not (is_aborted or record.ended_by == producer):
                await self._decide(message, record, attempts)
                continue
            check_outcome(record, commit=message.commit)
            if record.state != Phase.DONE and not decisions.markers_applied(name, record):
                await unless_overtaken(decisions.write_markers(name, attempts.remaining_s))
            elif record.epoch == EPOCH_MAX:
                await self._replace_id(name, record, producer, attempts)
            else:
                if record.epoch % EPOCHS_PER_NAME == 0:
                    self._names.note(record.producer_id, record.epoch, client)
                return record

    async def was_timed_out(self, name: str, producer: Producer, timeout_ms: int) -> bool:
        """Return whether a timeout ended the producer's epoch, and not a successor. If so, wait for the markers."""
        attempts = Attempts(self._host, self._decisions, name, timeout_ms)
        await attempts.refresh()
        if not has_timed_out(await attempts.read(), producer):
            return False
        await unless_overtaken(self._decisions.write_markers(name, attempts.remaining_s))
        return True

    async def _decide(self, message: EndTransaction, record: TransactionState | None, attempts: Attempts) -> None:
        """Take one step towards a record with the decision."""
        name = message.name
        mismatch = mismatch_of(record, message)
        if mismatch is not None:
            await attempts.refuse_or_refresh(mismatch)
            return
        assert record is not None
        producer_id = record.producer_id
        epoch = record.epoch
        if record.state != Phase.OPEN:
            # An empty transaction is ended too, because its first batch may only be delayed.
            empty = OpenTransaction(name, producer_id, epoch, OPEN_OR_NEXT, (), (), 0, message.timeout_ms)
            await self._transactions.begin(empty)
            return
        state = Phase.COMMIT if message.commit else Phase.ABORT
        decided = replace(record, state=state, epoch=min(epoch + 1, EPOCH_MAX), ended_by=(producer_id, epoch))
        await unless_overtaken(self._decisions.write(name, record, decided, attempts.remaining_s))

    async def _replace_id(self, name: str, record: TransactionState, producer: Producer, attempts: Attempts) -> None:
        """Take one step towards a new ID for a producer that has used all its epochs."""
        if record.state != Phase.DONE:
            await unless_overtaken(self._decisions.finish(name, attempts.remaining_s))
        elif not self._producers.ready:
            await self._producers.prepare()
        else:
            successor = replace(record, producer_id=self._transactions.new_id(), epoch=0, ended_by=producer)
            await unless_overtaken(self._decisions.write(name, record, successor, attempts.remaining_s))
