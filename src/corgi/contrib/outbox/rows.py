"""The rows of an outbox, and the interface of the table that stores them."""

from collections.abc import Sequence
from typing import Final, NamedTuple, Protocol
from uuid import uuid4
from zlib import crc32

from corgi import Corgi
from corgi._internal import Draft, history_of

TABLE: Final = "corgi_outbox"
ID_CHARACTERS_MAX = 100
ORIGIN_CHARACTERS_MAX = 100
IDENTITY_ID: Final = "identity"  # the message ID of the row whose origin is the random part of the table's identity


class Row(NamedTuple):
    """A message that is sent if its row is committed. The fields are columns of the table.

    Attributes:
        message_id: The ID of the prepared message.
        producer: The producer name of the outbox. It is empty in the rows that stand for no message.
        origin: The history of the cluster in which the message was prepared.
        lane: Rows with the same lane are sent in the order of their inserts. None imposes no order.
    """

    message_id: str
    producer: str = ""
    origin: str = ""
    topic: str = ""
    topic_id: int = 0
    partition_number: int = 0
    lane: int | None = None


class Table(Protocol):
    """An outbox's table, as the relay uses it. Each call is a transaction of its own."""

    async def oldest(self, producer: str, limit: int) -> list[Row]:
        """Return a producer's first committed rows, in the order of their inserts."""
        ...

    async def delete(self, message_ids: Sequence[str]) -> None: ...

    async def is_abandoned(self, message_id: str) -> bool:
        """Return True if the message belongs to this database, and its row neither exists nor can appear.

        A lock that is not granted soon counts as False.
        """
        ...


def identity_row() -> Row:
    """Return the row that gives a new table its identity."""
    return Row(IDENTITY_ID, origin=uuid4().hex)


def row_for(mq: Corgi, draft: Draft, identity: str, producer: str) -> Row:
    """Return the row of a new message. The messages of a key share a lane."""
    route = draft.route
    lane = None if draft.key is None else crc32(draft.key, crc32(route.name.encode()))
    origin = history_of(mq.topics)
    return Row(f"{identity}-{uuid4().hex}", producer, origin, route.name, int(route.topic), draft.partition, lane)
