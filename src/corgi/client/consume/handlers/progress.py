"""Publishing the progress of jobs. Only the latest of each job is kept, so memory is bounded."""

import asyncio
import logging
from contextlib import suppress
from typing import Any, cast

import msgspec

from corgi.base.errors import CorgiError
from corgi.base.jobs import job_results
from corgi.base.jobs.job_results import PROGRESS_BYTES_MAX
from corgi.client.consume.delivered import Delivered
from corgi.client.consume.leases.queue_partition import WorkerMessage
from corgi.client.core.queue_workers import Attachment
from corgi.client.publish.publishing import Publisher
from corgi.client.tasks import start_task
from corgi.client.transport.shell import Shell

logger = logging.getLogger("corgi.client")
INTERVAL_S = 0.1  # between two writes
CLOSE_S = 1.0


class ProgressWriter:
    """Writes the reports of one worker. ``topics`` maps each topic with jobs to its results topic."""

    def __init__(self, shell: Shell, topics: dict[str, str]) -> None:
        self._loop = shell.loop
        self._publisher = Publisher(shell)
        self._queue_workers = shell.core.queue_workers
        self._topics = topics
        self._reporting: dict[Attachment, None] = {}  # their jobs have progress that is not written yet
        self._latest: dict[tuple[str, int, bytes], bytes] = {}
        self._is_due = False
        self._closing = asyncio.Event()
        self._writing: asyncio.Task[None] | None = None

    def report(self, message: Delivered[Any], value: object) -> None:
        """Store a job's progress soon, unless it was published and not submitted. Any thread may call this."""
        try:
            encoded = msgspec.json.encode(value)
        except (msgspec.EncodeError, TypeError, RecursionError) as error:
            raise CorgiError("codec", f"cannot encode the progress as JSON: {error}") from error
        if len(encoded) > PROGRESS_BYTES_MAX:
            text = f"the progress has {len(encoded)} bytes as JSON; the limit is {PROGRESS_BYTES_MAX}"
            raise CorgiError("record-too-large", text, hint="report a number or a short text")
        if (token := job_results.token_of(message.headers)) is None:
            return
        self._reporting[cast("WorkerMessage", message).held.work] = None
        if message.topic in self._topics:
            self._latest[self._topics[message.topic], message.partition, job_results.progress_key(token)] = encoded
            if not self._is_due:
                self._is_due = True
                self._loop.call_soon_threadsafe(self._start)

    async def close(self) -> None:
        """Write what is left, for a limited time."""
        self._closing.set()
        self._start()
        assert self._writing is not None
        try:
            await asyncio.wait((self._writing,), timeout=CLOSE_S)
        finally:
            self._writing.cancel()

    def _start(self) -> None:
        if self._writing is None or self._writing.done():
            self._writing = start_task(self._write(), loop=self._loop)

    async def _write(self) -> None:
        while self._is_due:
            self._is_due = False
            places = list(self._latest)
            self._report_starts()
            await asyncio.gather(*[self._publish(*place, self._latest.pop(place)) for place in places])
            with suppress(TimeoutError):
                await asyncio.wait_for(self._closing.wait(), INTERVAL_S)

    def _report_starts(self) -> None:
        """Report the starts of jobs before their progress. A caller that follows a job would see it as ready."""
        for work in list(self._reporting):
            del self._reporting[work]
            self._queue_workers.check(work)

    async def _publish(self, topic: str, partition: int, key: bytes, value: bytes) -> None:
        try:
            await self._publisher.publish(topic, value, key=key, partition=partition)
        except CorgiError as error:
            logger.warning("the progress of a job was not stored in %s: %s", topic, error)
