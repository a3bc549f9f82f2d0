"""Checks of transactions: atomicity, and isolation from uncommitted and aborted data.

They apply to ``read_committed`` readers. The values of a transaction must be unique in the history.
"""

from collections.abc import Iterator

from corgi.lab.history.model import BELOW_START, FAILED, NEVER, OK, History, Partition, Transaction, Value, Violation


def torn_transaction(history: History) -> Iterator[Violation]:
    """Each replica ends with all of a transaction or none of it, and with all of it if it was acknowledged.

    Partitions that were not drained are not checked. A message may be missing if its log start has moved.
    """
    stored = {
        (partition, replica): {value for _, value in records}
        for partition, replicas in history.final.items()
        for replica, records in replicas.items()
    }
    replicas = sorted({replica for _, replica in stored}, key=str)
    for transaction in history.transactions:
        for replica in replicas:
            drained = [one for one in transaction.messages if (one[0], replica) in stored]
            there = [value for partition, value in drained if value in stored[partition, replica]]
            trimmed = [p for p, value in drained if history.starts.get(p) and value not in stored[p, replica]]
            wanted = len(drained) if there or transaction.status == OK else 0
            if len(there) != wanted and len(there) + len(trimmed) == wanted:
                history.tally.excuse("torn-transaction", BELOW_START)
            elif len(there) != wanted:
                text = f"{transaction}: replica {replica} has {len(there)} of its {len(drained)} messages"
                yield Violation("torn-transaction", text, transaction.ended)


def precommitted_read(history: History) -> Iterator[Violation]:
    """No reader sees a message of a transaction before its producer requested the commit."""
    for transaction, partition, value, time, reader in _seen(history):
        if transaction.decided == NEVER or time < transaction.decided:
            text = f"{reader} saw {value!r} in {partition} before the commit of {transaction}"
            yield Violation("precommitted-read", text, time)


def aborted_transaction_read(history: History) -> Iterator[Violation]:
    """No reader or drain contains a message of an aborted transaction. Reported as "aborted-read"."""
    for transaction, partition, value, time, reader in _seen(history):
        if transaction.status == FAILED:
            text = f"{reader} saw {value!r} in {partition}, which {transaction} aborted"
            yield Violation("aborted-read", text, time)


def _seen(history: History) -> Iterator[tuple[Transaction, Partition, Value, float, str]]:
    """Yield every observation of a transactional message, with its time and observer. Drains come last."""
    if not history.transactions:
        return
    owners = {value: transaction for transaction in history.transactions for _, value in transaction.messages}
    for read in history.reads:
        for _, value in read.records:
            if value in owners:
                yield owners[value], read.partition, value, read.time, read.reader
    for partition, replicas in sorted(history.final.items()):
        for replica, records in replicas.items():
            for _, value in records:
                if value in owners:
                    yield owners[value], partition, value, float("inf"), f"the drain of {replica}"
