"""Finding jobs by the headers that task frameworks give them. The nodes search, so no backlog is downloaded."""

from collections.abc import AsyncIterator, Iterable
from datetime import UTC, datetime
from typing import Any

from msgspec.structs import replace

from corgi.base.errors import CorgiError
from corgi.base.jobs import end_notices
from corgi.base.jobs.job_headers import TASK_NAME
from corgi.base.jobs.origin_headers import SEND_ID
from corgi.client.messages import Message
from corgi.client.topics.api import Topics
from corgi.client.trace.finder import Finder, requests_for
from corgi.client.trace.model import MessageTrace
from corgi.client.trace.traces import Traces
from corgi.client.transport.requests import route_of
from corgi.client.transport.shell import Shell
from corgi.wire.trace_bounds import FOUND_MAX

TASK_ID = "id"
TASK_CHARACTERS_MAX = 1_000
EVER = datetime.fromtimestamp(0, UTC)


def task_header(message: Message[Any], name: str) -> str:
    """Return a header of a framework's task, or "" if the message is no task."""
    if message.header(TASK_NAME) is None:
        return ""
    return (message.header(name) or b"").decode(errors="replace")


def check_task(text: object, argument: str) -> None:
    """Raise "invalid-argument" unless this can be a task's ID or name."""
    if not isinstance(text, str) or not 1 <= len(text) <= TASK_CHARACTERS_MAX:
        message = f"{argument} must be text of 1 to {TASK_CHARACTERS_MAX} characters, not {text!r:.100}"
        raise CorgiError("invalid-argument", message)


async def was_sent(topics: Topics, topic: str, send_id: bytes, since_s: float) -> bool:
    """Return whether a topic has a message with this send ID. This needs only the right to publish."""
    shell = topics._shell
    route = await route_of(shell, topic)
    requests = [replace(one, sent=True) for one in requests_for(shell, route, None, (SEND_ID, send_id), since_s, None)]
    finder = Finder(shell, route, requests, [0], route.partitions)
    while finder.positions:
        if await finder.take(1):
            return True
    return False


async def ids_with_header(shell: Shell, topic: str, name: str, text: str, since: datetime = EVER) -> list[str]:
    """Return the IDs of the pending timers and the stored messages, settled or not, that have exactly this header.

    The timers are searched first, so that one that fires meanwhile is found as a message.
    """
    traces = Traces(shell)
    value = text.encode(errors="backslashreplace")

    def ids_of(found: Iterable[MessageTrace]) -> list[str]:
        exact = [trace for trace in found if trace.message.header(name) == value]  # the nodes also match a part
        return [trace.timer or f"{topic}/{trace.message.partition}@{trace.message.offset}" for trace in exact]

    timers = await traces.timers(topic, header=(name, value), since=since)
    ids = ids_of([trace for trace in timers if trace.events[-1].kind == "scheduled"])
    async for found in _pages_with_header(traces, topic, (name, value), since):
        ids += ids_of(found)
    return ids


async def marked_jobs(topics: Topics, notices: str) -> set[str]:
    """Return the IDs of the jobs whose start marks are stored in this topic, settled or not."""
    pages = _pages_with_header(Traces(topics._shell), notices, (end_notices.REASON, end_notices.LOST.encode()), EVER)
    ids = {trace.message.header(end_notices.JOB) async for found in pages for trace in found}
    return {id_.decode(errors="replace") for id_ in ids if id_}


async def _pages_with_header(
    traces: Traces, topic: str, header: tuple[str, bytes], since: datetime
) -> AsyncIterator[Iterable[MessageTrace]]:
    after = None
    while True:
        page = await traces.page(topic, key=None, header=header, since=since, until=None, after=after, limit=FOUND_MAX)
        yield page.items
        after = page.next
        if after is None:
            return
