"""Reading `__checkpoints`, the history of all consumer groups.

A client that has logged in sends ReadEvents, and gets the records that its user may see. Any other client reads the
topic.
"""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import AsyncExitStack, aclosing
from datetime import datetime
from typing import Literal

from corgi.client.arguments import moment, start_at
from corgi.client.consume.replay import replay_pieces
from corgi.client.consume.subscription import Subscription
from corgi.client.messages import Message
from corgi.client.tasks import start_task
from corgi.client.topics.api import Topics
from corgi.client.transport.requests import ask_for, route_of
from corgi.client.transport.shell import Shell
from corgi.wire.trace_messages import ReadEvents, ReadEventsReply

RECORDS = "__checkpoints"
REQUEST_S = 30.0

EventStart = Literal["earliest", "latest"] | datetime
Pieces = AsyncGenerator[list[Message[bytes]]]


def stored_records(shell: Shell, topics: Topics, partition: int, start: EventStart) -> Pieces:
    """Yield the records that one Paxos group has stored so far, in non-empty lists."""
    if shell.core.credentials.user:
        return _own_records(shell, partition, start, follow=False)
    return replay_pieces(shell, topics, RECORDS, start, "latest", [partition], committed=False)


async def follow_records(shell: Shell, start: EventStart) -> Pieces:
    """Yield the records of all Paxos groups, and wait for new ones."""
    partitions = (await route_of(shell, RECORDS)).partitions
    if not shell.core.credentials.user:
        async with Subscription[bytes](shell, RECORDS, start_at(start), None, 0, None, committed=False) as coming:
            async for piece in coming.batches():
                yield piece
        return
    async with AsyncExitStack() as opened:
        readers = [_own_records(shell, partition, start, follow=True) for partition in range(partitions)]
        for reader in readers:
            await opened.enter_async_context(aclosing(reader))
        pending = {start_task(anext(reader)): reader for reader in readers}
        try:
            while True:
                for task in (await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED))[0]:
                    yield task.result()
                    reader = pending.pop(task)
                    pending[start_task(anext(reader))] = reader
        finally:
            for task in pending:
                task.cancel()
            await asyncio.gather(*pending, return_exceptions=True)


async def _own_records(shell: Shell, partition: int, start: EventStart, *, follow: bool) -> Pieces:
    first_ms = moment(start, "start") if isinstance(start, datetime) else 0
    since_ms, cursor = -1 if start == "latest" else first_ms, b""
    while True:
        request = ReadEvents(partition, since_ms, cursor, follow)
        reply = await ask_for(shell, request, ReadEventsReply, group=partition, timeout_s=REQUEST_S)
        found = [Message[bytes](RECORDS, partition, -1, *record) for record in reply.records if record[0] >= first_ms]
        if found:
            since_ms = found[-1].timestamp + 1
            yield found
        if not (cursor := reply.cursor):
            return
