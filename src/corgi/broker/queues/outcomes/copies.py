"""The messages of one submitted job: its first, and the copies of its dead letters.

Only the newest is open as a rule. A reset, the deletion of the consumer group or a retry can reopen the others.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager

from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.errors import CorgiError, error_from_number
from corgi.base.ids import Offset
from corgi.base.jobs import job_results
from corgi.base.records import encode_batch
from corgi.broker.queues.lookup import Found
from corgi.broker.queues.outcomes.sources import REPLY_BYTES_MAX, Readers
from corgi.broker.queues.partition import Partition
from corgi.broker.queues.settlement.settlements import SUBMIT_S
from corgi.broker.service.end_notices import results_beside
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.waits import submit
from corgi.core.state.partitions.index import PartitionLog


class JobCopies:
    """Writes and reads the records under ``job_results.offset_key``. Callers have passed a barrier."""

    def __init__(self, host: ServiceHost, readers: Readers) -> None:
        self._host = host
        self._readers = readers
        self._recording: set[bytes] = set()

    async def record(self, part: Partition, results: PartitionLog, token: bytes, offset: Offset) -> None:
        """Add a copy to the record of its job, and with the first copy its original. Raises CorgiError."""
        with self._exclusively([token]):
            known = await self._recorded(part, results, token)
            known = known or await self._with_originals(part, token, {offset}, strict=False)
            await self._write(part, results, {token: [offset, *known]})

    async def record_first(self, part: Partition, results: PartitionLog, tokens: Sequence[bytes]) -> None:
        """Record the messages of jobs from an outbox. They are the newest as a rule, where the search begins."""
        with self._exclusively(tokens):
            keys = [job_results.offset_key(token) for token in tokens]
            records = await self._readers.results.present(part.group, results, keys)
            new = [token for token, record in zip(tokens, records, strict=True) if record is None]
            if new:
                group = self._host.groups[part.group]
                settled = group.machine.settled_set(part.log.settings.results_group, part.log)
                first_open = settled.next_open(part.log.start)
                found = await self._readers.history.find(group, part.log, new, first_open, 0)
                await self._write(part, results, {token: [found[token]] if token in found else [] for token in new})

    async def messages_of(self, part: Partition, token: bytes, known: Offset) -> list[Offset]:
        """Return the ascending offsets of a job's stored messages. ``known`` may be one of them."""
        results = results_beside(self._host, part.group, part.log)
        recorded = [] if results is None else await self._recorded(part, results, token)
        return await self._with_originals(part, token, {known, *recorded}, strict=True)

    async def copies_of(self, part: Partition, tokens: Sequence[bytes]) -> dict[Offset, bytes]:
        """Return the recorded offsets of these jobs' messages, each with its job's token."""
        results = results_beside(self._host, part.group, part.log)
        if results is None:
            return {}
        by_key = {job_results.offset_key(token): token for token in tokens}
        copies: dict[Offset, bytes] = {}
        for key in await self._readers.results.candidates(part.group, results, list(by_key)):
            copies |= dict.fromkeys(await self._recorded(part, results, by_key[key]), by_key[key])
        return copies

    async def sole_messages(self, part: Partition, jobs: dict[Offset, bytes]) -> dict[Offset, bytes]:
        """Return the offsets that hold the given jobs, except for the jobs that have several messages."""
        found = await self._readers.messages.find(part.group, part.log, jobs)
        originals = {
            offset: jobs[offset]
            for offset, message in found.items()
            if job_results.token_of(message.headers) == jobs[offset]
            and job_results.FIRST_OFFSET not in dict(message.headers)
        }
        copied = set((await self.copies_of(part, list(originals.values()))).values())
        return {offset: token for offset, token in originals.items() if token not in copied}

    async def batch_value(self, part: Partition, token: bytes, known: Offset) -> bytes | None:
        """Return the value of a batch's job or, once that is deleted, its saved copy or its result."""
        topic = self._host.meta.topics.by_id.get(part.log.topic)
        if topic is None:
            raise CorgiError("unsettled", "this node does not know the topic yet")
        if not job_results.holds_batches(topic.name, topic.settings.results_group):
            raise CorgiError("invalid-argument", f"the topic {topic.name!r} holds no batches")
        for message in (await self._find(part, token, [known])).values():
            return message.value
        results = results_beside(self._host, part.group, part.log)
        if results is None:
            return None
        keys = [job_results.batch_key(token), token]
        records = await self._readers.results.read(part.group, results, keys, REPLY_BYTES_MAX)
        return next((record.value for record in records if record is not None), None)

    @contextmanager
    def _exclusively(self, tokens: Sequence[bytes]) -> Iterator[None]:
        if not self._recording.isdisjoint(tokens):
            raise CorgiError("unsettled", "another message of the job is being recorded")
        self._recording.update(tokens)
        try:
            yield
        finally:
            self._recording.difference_update(tokens)

    async def _write(self, part: Partition, results: PartitionLog, offsets: dict[bytes, list[int]]) -> None:
        values = {token: job_results.encode_offsets(some, part.log.start) for token, some in offsets.items()}
        now_ms = self._host.wall_ms()
        batch = encode_batch([(job_results.offset_key(token), value, (), now_ms) for token, value in values.items()])
        body = encode_data([(results.topic, results.partition, batch)])
        outcome = await submit(self._host, part.group, CommandKind.DATA, body, timeout_s=SUBMIT_S, fence=part.ballot)
        if error := outcome.error or outcome.appends[0].error:
            raise error_from_number(error, outcome.detail)

    async def _recorded(self, part: Partition, results: PartitionLog, token: bytes) -> list[Offset]:
        keys = [job_results.offset_key(token)]
        [record] = await self._readers.results.read(part.group, results, keys, REPLY_BYTES_MAX)
        offsets = [] if record is None else job_results.decode_offsets(record.value)
        return [Offset(offset) for offset in offsets if offset < part.log.end]

    async def _with_originals(self, part: Partition, token: bytes, known: set[Offset], *, strict: bool) -> list[Offset]:
        """Return the ascending offsets that hold the job, among ``known`` and those that their headers name."""
        found = await self._find(part, token, known, strict=strict)
        headers = {offset: dict(message.headers).get(job_results.FIRST_OFFSET) for offset, message in found.items()}
        originals = {Offset(job_results.offset_in(header, offset)) for offset, header in headers.items()}
        found |= await self._find(part, token, originals - known, strict=strict)
        return sorted(found)

    async def _find(self, part: Partition, token: bytes, offsets: Iterable[Offset], *, strict: bool = True) -> Found:
        found = await self._readers.messages.find(part.group, part.log, offsets, strict=strict)
        return {offset: one for offset, one in found.items() if job_results.token_of(one.headers) == token}
