"""Submitting a batch. Its jobs, and the job that waits for them, are stored in one transaction.

So a submit that is interrupted leaves nothing: neither jobs without a callback, nor a callback that lacks jobs.
"""

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import islice
from typing import NamedTuple, cast, override

import msgspec

from corgi.base.errors import CorgiError
from corgi.base.jobs import job_results
from corgi.base.jobs.job_headers import check_job_options, expiry_of
from corgi.base.jobs.job_results import BATCH_JOBS_MAX
from corgi.base.limits import MIB, PARTITIONS_MAX
from corgi.base.records import Header, RecordFields, encode_batch
from corgi.base.topics.part_names import batches_name, is_batches_name
from corgi.client.arguments import Duration, as_bytes, between, header_list, seconds, topic_name
from corgi.client.core.routing import TopicRoute, choose_partition
from corgi.client.job_ids import JobAddress, new_token, parse_id
from corgi.client.messages import Message
from corgi.client.publish.job_options import job_headers
from corgi.client.publish.publishing import Item, check_items, pair_of
from corgi.client.publish.renewals import RenewedTransaction, Store
from corgi.client.publish.transactions import Identity, OwnProducers, Part, Stored, TwoPhases
from corgi.client.results import batch_format
from corgi.client.results.batch_cancellation import cancel_members, read_members
from corgi.client.results.batch_dedup import BatchClaim, DuplicateBatch
from corgi.client.results.batch_format import CALLBACK_BYTES_MAX, BatchJob, BatchResult, Callback, Members
from corgi.client.results.job import JobFailed, SubmittedJob
from corgi.client.results.submitting import route_with_results, with_token
from corgi.client.results.watch import JobWatch
from corgi.client.trace_context import with_current_trace
from corgi.client.transport.requests import route_of
from corgi.client.transport.write_calls import write_call
from corgi.wire.outcome_messages import JobQuery, scope_of

BATCH_BYTES_MAX = 256 * MIB  # of all items
PART_BYTES = MIB // 2
RECORD_OVERHEAD = 64
YIELD_ITEMS = 2_000
READ_JOBS = 2_000  # whose results are requested at a time


class JobBatch[R](SubmittedJob[BatchResult]):
    """A batch from `Corgi.submit_batch` or `Corgi.batch`. It is a job itself, which succeeds when its jobs have ended.

    Its progress is `{"ended": ..., "total": ...}`.
    """

    def __init__(
        self,
        watch: JobWatch,
        address: JobAddress,
        decode_job: Callable[[bytes], R],
        members: Members | None = None,
        *,
        duplicate: bool = False,
    ) -> None:
        super().__init__(watch, address, batch_format.decode_result, duplicate=duplicate)
        self._decode_job = decode_job
        self._members = members

    @override
    async def result(self, timeout: Duration | None = "1m") -> BatchResult:
        """Wait until all jobs have ended and the callback is published. The rest is as for `SubmittedJob.result`."""
        return await super().result(timeout)

    @override
    async def cancel(self, *, jobs: bool = False) -> bool:
        """Drop the callback, with the right to publish. Return False if the batch has ended.

        Args:
            jobs: Also cancel the jobs, as `cancel_jobs` does. Otherwise they still run.
        """
        if not jobs:
            return await super().cancel()
        shell = self._watch.shell
        self._members = self._members or await read_members(shell, self._address)  # before cleanup can delete them
        was_open = await super().cancel()
        await cancel_members(shell, self._members)
        return was_open

    async def cancel_jobs(self) -> None:
        """Cancel all its jobs that have not ended, with the right to publish. None of them starts afterwards.

        Running jobs are notified, as for `mq.jobs.cancel`. The callback follows, and reports them as failed.

        Raises:
            CorgiError: `result-expired` if the batch is no longer stored. After any other error, some jobs may be
                cancelled, and you can call this again.
        """
        shell = self._watch.shell
        await cancel_members(shell, self._members or await read_members(shell, self._address))

    async def results(self, timeout: Duration | None = "1m") -> list[R | JobFailed]:
        """Wait like `result`, and then read the results of all jobs into memory.

        Args:
            timeout: A limit for the whole call. None waits without a limit.

        Returns:
            For each item, what its job's `result` returns, or the `JobFailed` that it raises.

        Raises:
            JobFailed: The batch itself has ended without a result, or its result has expired.
            CorgiError: `timeout`, after which you can call this again, or `codec`.
        """
        timeout_s = None if timeout is None else seconds(timeout, "timeout")
        results: list[R | JobFailed] = []
        try:
            async with asyncio.timeout(timeout_s):
                ids = (await self.result(None)).jobs
                for first in range(0, len(ids), READ_JOBS):
                    results += await self._results_of(ids[first : first + READ_JOBS])
        except TimeoutError:
            hint = "the batch continues; wait again, or look at its status"
            text = f"the results of the batch {self.id} were not read in time"
            raise CorgiError("timeout", text, hint=hint) from None
        return results

    async def _results_of(self, ids: list[str]) -> list[R | JobFailed]:
        jobs = [SubmittedJob(self._watch, parse_id(id_), self._decode_job) for id_ in ids]
        outcomes = await asyncio.gather(*[job.result(None) for job in jobs], return_exceptions=True)
        for outcome in outcomes:
            if isinstance(outcome, BaseException) and not isinstance(outcome, JobFailed):
                raise outcome
        return cast("list[R | JobFailed]", outcomes)

    @property
    def jobs(self) -> list[str] | None:
        """The ID of each job, in the order of the items. A resumed or duplicate batch has them only in its result."""
        return None if self._members is None else self._members.ids()


class BatchOptions(NamedTuple):
    """The options of ``Corgi.submit_batch``."""

    then: Message[bytes] | None
    priority: int | None
    dedup_id: str | None
    dedup_for: Duration | None


class BatchSubmitter:
    """Submits the batches of one client."""

    def __init__(self, watch: JobWatch) -> None:
        self._watch = watch
        self._shell = watch.shell
        self._two_phases = TwoPhases(watch.shell)
        self._producers = OwnProducers(watch.shell)

    def resume[R](self, id_: str, decode: Callable[[bytes], R]) -> JobBatch[R]:
        """Implement ``Corgi.batch``."""
        address = parse_id(id_)
        if not is_batches_name(address.topic) or address.partition < 0:
            raise CorgiError("invalid-argument", f"{id_!r} is the ID of a job, not of a batch", hint="use mq.job(id)")
        return JobBatch(self._watch, address, decode)

    @write_call
    async def submit[R](
        self, topic: str, items: Iterable[Item], decode: Callable[[bytes], R], options: BatchOptions
    ) -> JobBatch[R]:
        """Implement ``Corgi.submit_batch``."""
        try:
            address, members = await self._store(topic, items, options)
        except DuplicateBatch as duplicate:
            return JobBatch(self._watch, duplicate.first, decode, duplicate=True)
        return JobBatch(self._watch, address, decode, members)

    async def _store(self, topic: str, items: Iterable[Item], options: BatchOptions) -> tuple[JobAddress, Members]:
        then, priority, dedup_id, dedup_for = options
        shell = self._shell
        check_items(items)
        if not hasattr(items, "__iter__"):
            raise CorgiError("invalid-argument", "the items of a batch cannot be an asynchronous iterable")
        if dedup_id is None and dedup_for is not None:
            raise CorgiError("invalid-argument", "dedup_for needs a dedup_id")
        shared = job_headers(None, priority, None)
        route = await route_with_results(shell, topic)
        check_job_options(topic, route.info.settings, priority, expires=False)
        batches = await route_with_results(shell, batches_name(topic))
        callback = None if then is None else await self._callback(then)
        claim = None if dedup_id is None else BatchClaim(shell, batches, dedup_id, dedup_for)
        secret = new_token(shell)
        partitions, parts = await self._encode(route, items, secret, shared)
        if claim is not None:
            await claim.check()
        home = int(shell.chance() * batches.partitions) if claim is None else claim.partition
        identity = self._producers.take({int(batches.groups[home]), *[part.group for part in parts]})

        async def write(store: Store) -> tuple[Members, bytes, int]:
            token = new_token(shell)  # a deduplication ID may still name the token of an aborted attempt
            offsets = _offsets(await store(parts)) if parts else []
            spans = tuple([(part.partition, first, part.records) for part, first in zip(parts, offsets, strict=True)])
            members = Members(topic, secret, batch_format.pack_partitions(partitions), spans)
            value = msgspec.msgpack.encode(BatchJob(members, callback))
            named: list[Header] = [] if callback is None else [(job_results.CALLBACK_TOPIC, callback.topic.encode())]
            record = None, value, with_token(with_current_trace(named) or [], token), int(shell.wall() * 1000)
            [offset] = _offsets(await store([_part(batches, home, [record])]))
            if claim is not None:
                await claim.take(token, offset)
            return members, token, offset

        try:
            transaction = RenewedTransaction(shell, identity, shell.options.publish_timeout_s)
            places = [*[part.place for part in parts], (batches.topic, home)]
            members, token, offset = await transaction.run(places, write)
        except BaseException:
            self._watch.finish_later(self._abandon(identity))
            raise
        self._producers.give_back(identity)
        query = JobQuery(token, offset, expires_ms=0, scope=scope_of(shell.core.routing.history, batches.topic))
        return JobAddress(batches.name, home, query), members

    async def _abandon(self, identity: Identity) -> None:
        """End a transaction that may be open, because later jobs wait for it. If this fails, the cluster does so."""
        with suppress(CorgiError):
            await self._two_phases.fence(identity)
            self._producers.give_back(identity)

    async def _callback(self, then: Message[bytes]) -> Callback:
        given: object = then
        if not isinstance(given, Message):
            raise CorgiError("invalid-argument", f"then must be a corgi.Message, not {type(then).__name__}")
        route = await route_of(self._shell, topic_name(then.topic))
        batch_format.check_callback_topic(route)
        key = as_bytes(then.key, "key")
        between(then.partition, "partition", -1, PARTITIONS_MAX)
        choose_partition(route, key, None if then.partition < 0 else then.partition, 0.0)
        callback = Callback(
            route.name, then.partition, key, as_bytes(then.value, "value"), tuple(header_list(then.headers))
        )
        bytes_max = min(CALLBACK_BYTES_MAX, route.batch_bytes_max // 2)
        if len(msgspec.msgpack.encode(callback)) > bytes_max:
            raise CorgiError("record-too-large", f"the callback of a batch can have at most {bytes_max} bytes")
        return callback

    async def _encode(
        self, route: TopicRoute, items: Iterable[Item], secret: bytes, shared: list[Header]
    ) -> tuple[list[int], list[Part]]:
        """Return the partition of each item, and the record batches. Every job gets the ``shared`` headers."""
        now_ms = int(self._shell.wall() * 1000)
        part_bytes = min(PART_BYTES, route.batch_bytes_max - RECORD_OVERHEAD)
        start = int(self._shell.chance() * route.partitions)
        partitions: list[int] = []
        parts: list[Part] = []
        filling: dict[int, tuple[list[RecordFields], int]] = {}
        total = 0
        for position, item in enumerate(islice(items, BATCH_JOBS_MAX + 1)):
            record = key, value, headers, _ = _record(item, job_results.member_token(secret, position), now_ms, shared)
            size = len(key or b"") + len(value or b"") + RECORD_OVERHEAD
            size += sum([len(name.encode()) + len(text or b"") + 10 for name, text in headers])
            total += size
            if position == BATCH_JOBS_MAX or total > BATCH_BYTES_MAX:
                text = f"a batch can have at most {BATCH_JOBS_MAX} jobs and {BATCH_BYTES_MAX // MIB} MiB"
                raise CorgiError("invalid-argument", text, hint="divide the work into several batches")
            in_turn = (start + position) % route.partitions if key is None else None
            partition = choose_partition(route, key, in_turn, 0.0)
            partitions.append(partition)
            records, filled = filling.get(partition, ([], 0))
            if records and filled + size > part_bytes:
                parts.append(_part(route, partition, records))
                records, filled = [], 0
            records.append(record)
            filling[partition] = records, filled + size
            if position % YIELD_ITEMS == YIELD_ITEMS - 1:
                await asyncio.sleep(0)
        return partitions, parts + [_part(route, partition, records) for partition, (records, _) in filling.items()]


def _offsets(stored: list[Stored]) -> list[int]:
    if any(offset < 0 for offset, _ in stored):
        raise CorgiError("unsettled", "the offsets of the jobs were not reported, so the batch was not stored")
    return [offset for offset, _ in stored]


def _record(item: Item, token: bytes, now_ms: int, shared: list[Header]) -> RecordFields:
    headers: list[Header] = []
    if isinstance(item, Message):
        headers = header_list(item.headers)
        if expiry_of(headers) is not None:
            raise CorgiError("invalid-argument", "the jobs of a batch cannot have an expiry time")
        item = item.key, item.value
    key, value = pair_of(item) if isinstance(item, tuple) else (None, item)
    headers = with_token(with_current_trace(headers + shared) or [], token)
    return as_bytes(key, "key"), as_bytes(value, "value"), headers, now_ms


def _part(route: TopicRoute, partition: int, records: list[RecordFields]) -> Part:
    batch = encode_batch(records)
    if len(batch) > route.batch_bytes_max:
        text = f"a job of {len(batch)} bytes exceeds the limit of {route.batch_bytes_max} of the topic {route.name!r}"
        raise CorgiError("record-too-large", text)
    return Part(route.topic, partition, int(route.groups[partition]), len(records), batch)
