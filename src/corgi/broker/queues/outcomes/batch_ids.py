"""The deduplication IDs of batches, on the leaders of ``TOPIC.batches`` (ADR 66).

A submitter takes the ID while its transaction is open, and commits afterwards. So the ID may name a batch that never
came to exist, and each later submitter checks how that transaction has ended.

Invariant: an ID is freed only if its batch was aborted or was never copied, so at most one commits within a window.
"""

from hashlib import blake2b

from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.errors import OK, CorgiError
from corgi.base.jobs import job_results
from corgi.base.ports import ClientSession
from corgi.base.support.offset_ranges import contains
from corgi.base.topics.setting_values import UNLIMITED
from corgi.broker.access.declarations import handles
from corgi.broker.access.permissions import manages
from corgi.broker.access.submitters import may_learn_token, recorded_submitter
from corgi.broker.key_index.newest import NewestMessages
from corgi.broker.queues.led_partitions import LedPartitions
from corgi.broker.queues.partition import Partition
from corgi.broker.queues.settlement.settlements import SUBMIT_S
from corgi.broker.service.end_notices import results_beside
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.service import Service
from corgi.broker.service.waits import write
from corgi.core.state.data_records import data_record
from corgi.core.state.delays.dedup import ID_BYTES, TOKEN_BYTES, BatchEntry, Freed, Published, commit_key, portable_key
from corgi.core.state.partitions.index import PartitionLog
from corgi.wire.outcome_messages import ClaimBatchId, ClaimBatchIdReply

_CONTENDED = "another batch with this dedup_id is being submitted"


class BatchIds(Service):
    """Serves ClaimBatchId."""

    def __init__(self, host: ServiceHost, led: LedPartitions, records: NewestMessages) -> None:
        self._host = host
        self._led = led
        self._records = records

    @handles(ClaimBatchId, permission=manages, messaging=True)
    async def claim(self, client: ClientSession, message: ClaimBatchId) -> ClaimBatchIdReply:
        digest = blake2b(message.dedup_id, digest_size=ID_BYTES, person=b"batch").digest()
        key = portable_key(message.topic, message.partition, digest)
        async with self._led.leading(message.topic, message.partition) as part:
            results = self._results_of(part)
            topic = self._host.meta.topics.by_id[message.topic].name
            await self._led.barrier(part)
            ids = self._host.groups[part.group].machine.dedup_ids
            first = ids.find(key)
            if first is not None and first.token == message.token:
                return ClaimBatchIdReply(OK)
            is_held = ids.holder(key, self._host.elapsed_ms(part.group)) is not None
            if first is not None and is_held and await self._has_committed(part, results, first):
                self._host.count("messages_deduplicated")
                is_open = may_learn_token(client, topic, ids.submitter(key, first.token))
                return ClaimBatchIdReply(OK, "", first.token if is_open else bytes(TOKEN_BYTES), first.offset)
            if first is not None and is_held:  # now, because on a standby the caller's batch may get the same offset
                await self._write(part, Freed((key,), first.token))
            if message.offset < 0:
                return ClaimBatchIdReply(OK)
            retention_ms = results.settings.retention_ms
            window_ms = message.window_ms if retention_ms == UNLIMITED else min(message.window_ms, retention_ms)
            submitter = recorded_submitter(client, self._host.groups[part.group].level)
            await self._write(part, BatchEntry(digest, message.token, window_ms, -1, key, message.offset, submitter))
        return ClaimBatchIdReply(OK)

    def _results_of(self, part: Partition) -> PartitionLog:
        topic = self._host.meta.topics.by_id.get(part.log.topic)
        if topic is None:
            raise CorgiError("unsettled", "this node does not know the topic yet")
        if not job_results.holds_batches(topic.name, topic.settings.results_group):
            raise CorgiError("invalid-argument", f"the topic {topic.name!r} holds no batches")
        self._led.check_own_group(part, topic.settings.results_group)
        results = results_beside(self._host, part.group, part.log)
        if results is None:
            raise CorgiError("partition-not-open", f"the results topic of {topic.name!r} is not open")
        return results

    async def _has_committed(self, part: Partition, results: PartitionLog, batch: Published) -> bool:
        """Raises CorgiError "unsettled" while the batch's transaction is open."""
        log = part.log
        machine = self._host.groups[part.group].machine
        if contains(self._led.undecided(part), batch.offset):
            raise CorgiError("unsettled", _CONTENDED)
        proof = machine.dedup_ids.find(commit_key(log.topic, log.partition, batch.offset))
        if proof is not None and proof.token == batch.token:
            return batch.offset < log.end  # a standby may have copied the proof before the batch
        # A standby may have copied the ID and the batch, but not the proof.
        if batch.offset < log.start:
            token = batch.token.hex().encode()
            return any(await self._records.present(part.group, results, [token, job_results.ending_key(token)]))
        void = machine.queue_transactions.initial_set(log)
        return batch.offset < log.end and not void.has(batch.offset)

    async def _write(self, part: Partition, record: BatchEntry | Freed) -> None:
        body = encode_data([], records=[data_record(record)])
        try:
            await write(self._host, part.group, CommandKind.DATA, body, timeout_s=SUBMIT_S, fence=part.ballot)
        except CorgiError as error:
            if error.code == "duplicate":
                raise CorgiError("unsettled", _CONTENDED) from None
            raise
