"""The deduplication ID of one call of ``submit_batch``."""

from corgi.client.arguments import Duration
from corgi.client.core.routing import TopicRoute
from corgi.client.job_ids import JobAddress
from corgi.client.publish.once import dedup_window
from corgi.client.transport.dedup_ids import partition_of_id
from corgi.client.transport.requests import ask_for
from corgi.client.transport.shell import Shell
from corgi.wire.outcome_messages import ClaimBatchId, ClaimBatchIdReply, JobQuery


class DuplicateBatch(Exception):
    """The batch at ``first`` has the same deduplication ID."""

    def __init__(self, first: JobAddress) -> None:
        self.first = first


class BatchClaim:
    """Its methods raise DuplicateBatch, and wait while another call is submitting a batch with the same ID.

    Attributes:
        partition: The partition of ``batches`` that remembers the ID, and must store the batch.
    """

    def __init__(self, shell: Shell, batches: TopicRoute, dedup_id: str, dedup_for: Duration | None) -> None:
        self._shell = shell
        self._batches = batches
        self._id, self._window_ms = dedup_window(dedup_id, dedup_for)
        self.partition = partition_of_id(batches, self._id, None, None)

    async def check(self) -> None:
        """Find most duplicates before their jobs are sent."""
        await self._ask(b"", -1)

    async def take(self, token: bytes, offset: int) -> None:
        """Take the ID for a batch that is stored but not committed."""
        await self._ask(bytes.fromhex(token.decode()), offset)

    async def _ask(self, token: bytes, offset: int) -> None:
        batches = self._batches
        request = ClaimBatchId(batches.topic, self.partition, self._id, self._window_ms, token, offset)
        group = int(batches.groups[self.partition])
        timeout_s = self._shell.options.publish_timeout_s
        reply = await ask_for(self._shell, request, ClaimBatchIdReply, group=group, timeout_s=timeout_s)
        if reply.offset >= 0:
            query = JobQuery(reply.token.hex().encode(), reply.offset)
            raise DuplicateBatch(JobAddress(batches.name, self.partition, query))
