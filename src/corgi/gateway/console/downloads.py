"""CSV files of messages. No cell can be taken for a formula by a spreadsheet."""

import csv
import io
from collections.abc import AsyncIterable, AsyncIterator

from corgi import Message
from corgi.base.jobs import dead_letters
from corgi.gateway.console.formats import iso, visible

COLUMNS = ("topic", "partition", "offset", "time", "key", "value", "headers", "error")
CHUNK_CHARACTERS = 64 * 1024


async def as_csv(messages: AsyncIterable[Message[bytes]]) -> AsyncIterator[bytes]:
    """Yield the file in chunks."""
    buffer = io.StringIO()
    rows = csv.writer(buffer, quoting=csv.QUOTE_NONNUMERIC)
    rows.writerow(COLUMNS)
    async for one in messages:
        headers = b"\n".join(b"%s=%s" % (name.encode(), value or b"") for name, value in one.headers)
        cells = map(cell, (one.key, one.value, headers, one.header(dead_letters.ERROR)))
        rows.writerow((cell(one.topic.encode()), one.partition, one.offset, iso(one.timestamp), *cells))
        if buffer.tell() >= CHUNK_CHARACTERS:
            yield buffer.getvalue().encode()
            buffer.seek(0)
            buffer.truncate()
    yield buffer.getvalue().encode()


def cell(data: bytes | None) -> str:
    """Return bytes as text, with an apostrophe in front of anything that could start a formula."""
    text = visible((data or b"").decode(errors="backslashreplace"))
    return f"'{text}" if text.lstrip().startswith(tuple("=+-@＝＋－＠")) or text.startswith(("\t", "\n")) else text
