"""Message bodies that exceed the limit of a record, such as the results of a chord's header.

The body is stored in pieces first. The message then has an empty value, and a header that refers to the pieces.
Everything in this module runs in the client's thread.
"""

import re
import uuid

from corgi import Corgi
from corgi.contrib.celery.scratch import Scratch
from corgi.integration import BATCH_BYTES_MAX

HEADER = "corgi-body"  # its value is the key of the pieces, a colon, and the size of the body
PIECE_BYTES = BATCH_BYTES_MAX // 2
BODY_BYTES_MAX = 512 * 2**20
_REFERENCE = re.compile(rb"([0-9a-f]{32}):([0-9]{1,10})")


class Bodies:
    """The large bodies of an application."""

    def __init__(self, topic: str) -> None:
        self._scratch = Scratch(topic)

    async def store(self, mq: Corgi, body: bytes) -> bytes:
        """Store a body durably, and return the value of the header."""
        key = uuid.uuid4().hex
        for at in range(0, len(body), PIECE_BYTES):
            await self._scratch.append(mq, key, body[at : at + PIECE_BYTES])
        return f"{key}:{len(body)}".encode()

    async def load(self, mq: Corgi, reference: bytes) -> bytes:
        """Return a body. Raises ValueError if it is no longer stored."""
        key, size = _parse(reference)
        body = b"".join([piece.value or b"" async for piece in self._scratch.read(mq, key)])
        if len(body) != size:
            raise ValueError(f"only {len(body)} of the body's {size} bytes are in the topic {self._scratch.topic}")
        return body

    async def discard(self, mq: Corgi, reference: bytes) -> None:
        await self._scratch.discard(mq, _parse(reference)[0])


def _parse(reference: bytes) -> tuple[str, int]:
    found = _REFERENCE.fullmatch(reference)
    if found is None:
        raise ValueError(f"not a Celery message: its header {HEADER!r} is invalid")
    return found[1].decode(), int(found[2])
