"""The messages that a retry or a replay publishes in place of dead letters (ADR 66).

A copy for the topic's ``results_group`` continues its submitted job: it keeps the token and the partition, and the
results topic records its offset. Any other copy is a new message. Only a retried request keeps its expiry time.

Invariant: a letter is resolved only after that record is stored, so a repeated call completes an interrupted one.
The originals' traces then say that they are continued.
"""

from collections.abc import Sequence
from contextlib import suppress
from itertools import batched, groupby
from operator import itemgetter

from corgi.base.errors import CorgiError
from corgi.base.ids import Offset
from corgi.base.jobs import dead_letters as letters
from corgi.base.jobs import job_results
from corgi.base.jobs.job_headers import EXPIRES_AT, RETRY_FOR, expiry_of, retry_check
from corgi.base.jobs.trace_records import CONTINUED, FAILURES_MAX, FailedAttempt
from corgi.base.records import Header, RecordFields, encode_batch
from corgi.client.arguments import OwnHeaders
from corgi.client.consume.dead_letters import publish_batch
from corgi.client.core.routing import TopicRoute
from corgi.client.messages import Message
from corgi.client.transport.requests import ask_for
from corgi.client.transport.shell import Shell
from corgi.client.transport.write_calls import bookkeeping
from corgi.wire.messages import TopicInfo
from corgi.wire.outcome_messages import ContinueJob, ContinueJobReply
from corgi.wire.trace_bounds import NAME_CHARACTERS_MAX
from corgi.wire.trace_messages import RecordTrace, RecordTraceReply

_COPIED = "its dead letter was published again"
_NOT_REPLAYED = letters.OWN | job_results.IDENTITY | {EXPIRES_AT}
_NOT_IN_RETRIED_REQUESTS = _NOT_REPLAYED - {EXPIRES_AT, job_results.REQUEST}


class LetterCopies:
    """The copies of one call, for the letters of a consumer group."""

    def __init__(self, shell: Shell, topic: TopicInfo, group: str, *, is_retry: bool) -> None:
        self._shell = shell
        self._topic = topic
        self._group = group
        self._is_retry = is_retry
        others = [other for other in topic.settings.settling_groups if other != group]
        self.settled_for = tuple(others) if is_retry else None  # they have had the originals
        self.originals: list[tuple[int, int]] = []  # the partitions and offsets of the latest copies' jobs

    def token_of(self, message: Message[bytes]) -> bytes | None:
        """Return the token of the job that a copy of this message continues, if any."""
        if self._group != self._topic.settings.results_group:
            return None
        return job_results.token_of(message.headers)

    def headers_of(self, original: Message[bytes], letter: Message[bytes], now_ms: int) -> OwnHeaders | None:
        """Return the headers of a copy, or None if it would not run. The letter may stand in for the original."""
        is_retried_request = self._is_retry and job_results.REQUEST in dict(original.headers)
        dropped = _NOT_IN_RETRIED_REQUESTS if is_retried_request else _NOT_REPLAYED
        if original is letter:
            dropped = dropped | {letters.UNVERIFIED}
        headers = OwnHeaders([header for header in original.headers if header[0] not in dropped])
        expires_ms = expiry_of(headers)
        if expires_ms is not None and expires_ms <= now_ms:
            return None
        if token := self.token_of(original):
            headers.append((job_results.TOKEN, token))
        is_same_job = token or (self._is_retry and self._group == self._topic.settings.results_group)
        if is_same_job:
            first_offset = original.header(job_results.FIRST_OFFSET) or letter.header(letters.OFFSET)
            headers.append((job_results.FIRST_OFFSET, first_offset))
        if self._is_retry:
            timestamp = None if self._topic.settings.uses_append_time else now_ms
            headers += [(RETRY_FOR, self._group.encode()), retry_check(self._topic.name, original.value, timestamp)]
        return headers

    def partition_of(self, letter: Message[bytes]) -> int | None:
        """Return the partition of a letter's original, if the topic has it."""
        text = (letter.header(letters.PARTITION) or b"")[:9]
        return int(text) if text.isdigit() and int(text) < len(self._topic.groups) else None

    async def publish(self, route: TopicRoute, partition: int, copy: RecordFields, dedup_id: bytes) -> bool:
        """Store and record a copy. Return False if it is too large."""
        if (batch := smallest_batch(copy, route.batch_bytes_max)) is None:
            return False
        home = int(route.groups[partition])
        offset, _ = await publish_batch(self._shell, route.topic, partition, home, batch, dedup_id, self.settled_for)
        _, _, headers, _ = copy
        await self.record(headers, partition, offset)
        return True

    async def record(self, headers: Sequence[Header], partition: int, offset: int) -> None:
        """Record where a stored copy continues its job, if it does."""
        token = job_results.token_of(headers)
        if token is None:
            return
        request = ContinueJob(self._topic.topic, partition, Offset(offset), token)
        try:
            await ask_for(self._shell, request, ContinueJobReply, group=self._topic.groups[partition])
        except CorgiError as error:
            if error.code != "unknown-topic":  # without a results topic, a job has no state
                raise

    async def note_continued(self, route: TopicRoute) -> None:
        """Add to the traces of ``originals`` that copies continue them. A failure is ignored, as for every note."""
        by = self._shell.process_name[:NAME_CHARACTERS_MAX]
        for partition, places in groupby(sorted(self.originals), itemgetter(0)):
            notes = [FailedAttempt(offset, 0, _COPIED, CONTINUED) for _, offset in places]
            for some in batched(notes, FAILURES_MAX, strict=False):
                request = RecordTrace(self._shell.token(), self._group, by, route.topic, partition, some)
                with bookkeeping(), suppress(CorgiError):
                    await ask_for(self._shell, request, RecordTraceReply, group=int(route.groups[partition]))


def smallest_batch(fields: RecordFields, bytes_max: int) -> bytes | None:
    """Encode one record, compressed if necessary. Return None if it exceeds the limit with every codec."""
    for codec in ("none", "gzip", "zstd"):
        if len(batch := encode_batch([fields], codec=codec)) <= bytes_max:
            return batch
    return None
