"""The requests of an outbox to the cluster: preparing the message of a row, and committing it."""

import logging

from corgi import Corgi, CorgiError
from corgi._internal import CHECK_LIMIT_MAX, Draft, history_of, prepared_messages_of
from corgi.base.ids import TopicId
from corgi.contrib.outbox.rows import Row

logger = logging.getLogger("corgi.outbox")
CHECK_AFTER_S = 10.0
ENDED = frozenset(("transaction-aborted", "transaction-ended", "unknown-topic", "unknown-transaction"))


async def prepare(mq: Corgi, draft: Draft, row: Row, check_after_s: float = CHECK_AFTER_S) -> None:
    """Prepare the message of a row that has been inserted. Raises CorgiError."""
    check_ms = int(check_after_s * 1000)
    await prepared_messages_of(mq).store(draft, row.message_id, row.producer, check_ms, CHECK_LIMIT_MAX)


async def commit(mq: Corgi, row: Row) -> bool:
    """Send the message of a committed row, unless it has been sent. Return whether the row may be deleted.

    Returns False if the message belongs to another cluster. Raises CorgiError if the call should be repeated.
    """
    prepared, topic = prepared_messages_of(mq), TopicId(row.topic_id)
    if _is_foreign(mq, row):  # a restored cluster may have the message, but a standby numbers its topics differently
        has_partition = await prepared.has_partition(row.topic, topic, row.partition_number)
        if not has_partition and _is_foreign(mq, row):  # the client may have learned its history only now
            return False
    try:
        await prepared.settle(row.message_id, topic, row.partition_number, commit=True)
    except CorgiError as error:
        if error.code not in ENDED:
            raise
        if _is_foreign(mq, row):
            return False
        if error.code == "transaction-aborted":
            text = "the message %s to %s is not sent: it was rolled back, although its transaction has committed"
            logger.error(text, row.message_id, row.topic)
        elif error.code == "unknown-topic":
            logger.error("the message %s is not sent: its topic %s was deleted", row.message_id, row.topic)
        # Otherwise the message ended so long ago that the cluster has forgotten how. Usually another relay sent it.
    return True


def _is_foreign(mq: Corgi, row: Row) -> bool:
    return row.origin != history_of(mq.topics)
