"""Message filters for searches by key or header."""

from __future__ import annotations

from typing import NamedTuple

from corgi.base.command import Buffer
from corgi.base.records import may_hold
from corgi.client.messages import Message


class MessageFilter(NamedTuple):
    """Selects messages by ``key`` and by ``header``, which is a name and bytes that its value must contain."""

    key: bytes | None = None
    header: tuple[str, bytes] | None = None

    def may_be_in(self, batch: Buffer) -> bool:
        """Return False if no record of ``batch`` can match, without decoding it."""
        return (self.key is None or may_hold(batch, self.key)) and (
            self.header is None or may_hold(batch, self.header[1])
        )

    def fits(self, message: Message[bytes]) -> bool:
        """Return whether ``message`` matches."""
        if self.header is not None:
            name, text = self.header
            if text not in (message.header(name) or b""):
                return False
        return self.key is None or self.key == message.key
