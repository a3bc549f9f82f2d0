"""The decoded keys and values of one page, and the search in them."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence

from corgi import Message, Page
from corgi.base.limits import MIB
from corgi.gateway.schemas.decoder import Decoder
from corgi.gateway.schemas.framing import Decoded, schema_id_of

TIMEOUT_S = 5.0  # for the messages of one page, or of one round of a search
STEP_S = 0.2  # no further round of a search begins after this time
ROUND_BYTES = 1 * MIB
ROUND_MESSAGES_MAX = 500

Search = Callable[..., Awaitable[Page[Message[bytes]]]]


class Decoding:
    """The results for one request. Without a decoder there are none.

    Attributes:
        unsearched: The reason for each value that a search could not decode.
    """

    def __init__(self, decoder: Decoder | None) -> None:
        self._decoder = decoder
        self._found: dict[bytes, Decoded] = {}
        self.unsearched: list[str] = []

    @property
    def enabled(self) -> bool:
        return self._decoder is not None

    async def load(self, messages: Sequence[Message[bytes]]) -> None:
        """Decode the keys and values of the messages that the page shows."""
        self._found |= await self._decode([data for one in messages for data in (one.key, one.value)])

    def of(self, data: bytes | None) -> Decoded | None:
        """Return the result for a loaded key or value, or None if it is not in the wire format."""
        return self._found.get(data) if data and self._found else None

    def shown(self, data: bytes | None) -> bytes | None:
        """Return a loaded key or value as JSON if it was decoded, and otherwise unchanged."""
        found = self.of(data)
        return data if found is None or found.reason else found.text

    async def search(
        self, search: Search, text: bytes, *, limit: int, after: str | None = None
    ) -> Page[Message[bytes]]:
        """Do one step of a search for a text in the values, as they are shown. ``search`` has the other filters."""
        matches: list[Message[bytes]] = []
        count, deadline = limit, time.monotonic() + STEP_S
        while True:
            step = await search(after=after, limit=count)
            places, reasons = await self._matching(step.items, text.lower())
            if len(matches) + len(places) > limit:  # repeat the round, for a cursor that continues after the last match
                count = places[limit - len(matches) - 1] + 1
                continue
            matches += [step.items[place] for place in places]
            self.unsearched += reasons
            if len(matches) == limit or not step.next or time.monotonic() >= deadline:
                return Page(matches, step.next, step.total, step.scanned)
            size = sum([len(one.value or b"") for one in step.items])
            after, count = step.next, max(1, min(count * ROUND_BYTES // (size or 1), 4 * count, ROUND_MESSAGES_MAX))

    async def _matching(self, messages: Sequence[Message[bytes]], text: bytes) -> tuple[list[int], list[str]]:
        """Return the indexes of the matching messages, and the reasons for those that could not be decoded."""
        found = await self._decode([one.value for one in messages])
        results = [found.get(one.value or b"") for one in messages]
        shown = [
            m.value or b"" if one is None or one.reason else one.text for m, one in zip(messages, results, strict=True)
        ]
        places = [place for place, value in enumerate(shown) if text in value.lower()]
        return places, [one.reason for one in results if one is not None and one.reason]

    async def _decode(self, data: Sequence[bytes | None]) -> dict[bytes, Decoded]:
        if self._decoder is None or not any(map(schema_id_of, data)):
            return {}
        return await asyncio.to_thread(self._decoder.decode, data, timeout_s=TIMEOUT_S)
