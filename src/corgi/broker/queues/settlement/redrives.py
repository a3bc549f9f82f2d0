"""The check that a consumer group will receive the original message of a dead letter that is retried.

Only queue workers notice a reopened message. From feature level 8, the letters of a consumer that reads by offset have
a header by which the SDK leaves them. For earlier letters the leader refuses, so that every SDK keeps them listed.
"""

from corgi.base.errors import CorgiError
from corgi.core.state.machine import Machine
from corgi.core.state.queues.settlement_records import SettledKey
from corgi.wire.queue_messages import SettleMessages

_LETTER_TOKEN_BYTES = 32  # a letter's ``copy_id``; ``mq.queues.reopen`` sends 16, and may precede the first worker


def check_redrive(machine: Machine, message: SettleMessages) -> None:
    """Raise CorgiError "offset-out-of-range" if the request retries a dead letter, and no queue worker would notice."""
    if len(message.token or b"") == _LETTER_TOKEN_BYTES and not _reaches_workers(machine, message):
        text = f"the consumer group {message.group!r} has no queue workers in this partition; replay the letter instead"
        raise CorgiError("offset-out-of-range", text)


def _reaches_workers(machine: Machine, message: SettleMessages) -> bool:
    settled = machine.settled.find(SettledKey(message.group, message.topic, message.partition))
    if settled is None:
        return False
    cursors = machine.cursors.in_partition(message.group, message.topic, message.partition)
    reads_by_offset = any(cursor.owner_epoch for cursor in cursors.values())
    if settled.workers or not reads_by_offset:
        return True
    # A filter or a pause also creates a settled set, but a queue worker has settled the messages of its letters.
    return not settled.unstarted and all(map(settled.has, message.reopened))
