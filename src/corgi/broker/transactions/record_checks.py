"""Comparisons of a request with the record of its transactional name."""

from corgi.base.errors import Code, CorgiError
from corgi.broker.transactions.record_format import Phase, TransactionState
from corgi.wire import transaction_messages as t

OPEN_OR_NEXT = -1  # a transaction number that means the open transaction, or else the next
OPEN_ONE = -2  # the open transaction
LAST_ONE = -3  # the open transaction, or else the one that ended last

Request = t.OpenTransaction | t.EndTransaction | t.Transact


def mismatch_of(record: TransactionState | None, message: Request) -> CorgiError | None:
    """Compare a request's producer and number with the record.

    Raises the error if no later record could remove it, and returns it if the record may only be stale.
    """
    name = message.name
    if record is None:
        return CorgiError("unknown-transaction", f"no producer was initialised as {name!r}")
    number = number_of(record, message)
    recorded = (record.producer_id, record.epoch)
    stated = (message.producer_id, message.producer_epoch)
    if recorded != stated:
        next_epoch = (message.producer_id, message.producer_epoch + 1)
        late = record.timed_out and record.number == number and recorded == next_epoch
        if late and message.number >= 0:  # without a number, it looks the same as a later transaction
            # It is not raised, because the name may have been taken since.
            return CorgiError("transaction-aborted", f"transaction {number} of {name!r} was open for too long")
        fenced = CorgiError("transaction-fenced", f"a newer producer has taken the name {name!r}")
        if recorded > stated:
            raise fenced
        return fenced
    if number < record.number:
        raise CorgiError("transaction-ended", f"transaction {number} of {name!r} has ended")
    if number > record.number + 1:
        return CorgiError("invalid-argument", f"the next transaction of {name!r} is {record.number + 1}, not {number}")
    return None


def check_outcome(record: TransactionState, *, commit: bool) -> None:
    """Raise CorgiError if a decided transaction has the opposite outcome."""
    committed = record.committed if record.state == Phase.DONE else record.state != Phase.ABORT
    if committed != commit:
        code: Code = "transaction-aborted" if commit else "transaction-ended"
        raise CorgiError(code, f"transaction {record.number} has ended with the opposite outcome")


def number_of(record: TransactionState, message: Request) -> int:
    """Return the number of the transaction that the request means, according to the record."""
    if message.number >= 0:
        return message.number
    return record.number + (message.number == OPEN_OR_NEXT and record.state != Phase.OPEN)


def still_owns_name(record: TransactionState | None, mine: tuple[int, int]) -> bool:
    """Return whether no other producer took the name after ``mine``.

    An epoch that was raised by a timeout, by the end of a transaction or at its own request does not count. A name
    without a record has expired, and its producer may continue with a new ID, as in Kafka (KIP-360).
    """
    if record is None:
        return True
    if mine in ((record.producer_id, record.epoch), record.ended_by, record.resumed_by):
        return True
    return has_timed_out(record, mine)


def has_timed_out(record: TransactionState | None, mine: tuple[int, int]) -> bool:
    """Return whether a timeout ended the epoch of ``mine``, and nothing has happened under the name since."""
    return record is not None and record.timed_out and mine == (record.producer_id, record.epoch - 1)
