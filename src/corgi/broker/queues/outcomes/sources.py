"""What one request knows about its settled jobs, and the places where their endings are stored."""

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import NamedTuple, Protocol

from corgi.base.cluster.incarnation import LOST_EPOCHS_MAX
from corgi.base.ids import Offset
from corgi.base.jobs.job_results import ENDING, Ending, State, ending_key
from corgi.base.limits import MIB
from corgi.base.records import Header
from corgi.broker.key_index.newest import NewestMessages
from corgi.broker.queues.lookup import Lookup
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.core.state.partitions.index import PartitionLog
from corgi.wire.lookup_messages import KeyRecord

REPLY_BYTES_MAX = 4 * MIB
_STORED_STATES: dict[bytes | None, State] = {b"cancelled": "cancelled", b"purged": "purged", b"expired": "expired"}


class History(Protocol):
    """See ``trace.submitted_jobs.JobHistory``. Only ``endings`` reads the history of traces."""

    async def endings(
        self, group: PaxosGroup, log: PartitionLog, consumers: str, jobs: Collection[tuple[int, bytes]]
    ) -> dict[tuple[int, bytes], Ending]: ...

    async def find(
        self,
        group: PaxosGroup,
        log: PartitionLog,
        tokens: Collection[bytes],
        first_open: int,
        since_ms: int,
        until_ms: int = -1,
    ) -> dict[bytes, int]: ...

    async def timer_headers(self, group: PaxosGroup, log: PartitionLog, offset: int) -> Sequence[Header]: ...


class Readers(NamedTuple):
    """What reads the jobs, their results and their history."""

    messages: Lookup
    results: NewestMessages
    history: History


class SettledJob(NamedTuple):
    """A job whose messages are all settled or deleted, and that has no result.

    Attributes:
        messages: The recorded offsets, if it has copies.
        is_verified: Its offset is known to hold its token.
        is_foreign: Its offset was verified in another topic or history.
        was_open: It has ended during this request.
    """

    token: bytes
    offset: int
    messages: Sequence[int]
    is_verified: bool
    is_foreign: bool
    was_open: bool


class Sources(NamedTuple):
    """The partition of one request. Jobs are named by their indexes in it.

    Attributes:
        values: The caller wants results, and not only states.
        search: Moves jobs to later copies that no record names any longer, and returns the others.
    """

    host: ServiceHost
    readers: Readers
    group: PaxosGroup
    log: PartitionLog
    results: PartitionLog
    values: bool
    search: Callable[[list[int]], Awaitable[list[int]]]

    async def stored_endings(self, tokens: Mapping[int, bytes], since_ms: int = 0) -> dict[int, Ending]:
        """Return the endings that the results topic has for jobs that have ended without a result."""
        if not tokens:
            return {}
        keys = list(map(ending_key, tokens.values()))
        records = await self.readers.results.read(self.group.id, self.results, keys, REPLY_BYTES_MAX)
        stored = zip(tokens, records, strict=False)
        return {index: _ending_in(one) for index, one in stored if one is not None and one.timestamp >= since_ms}

    def may_be_reused(self, job: SettledJob) -> bool:
        """Return whether another message may have got the job's offset, in a new, restored or promoted topic."""
        log = self.log
        epoch_max = log.epoch_at(max(Offset(job.offset), log.start))
        may_follow_restore = epoch_max >= LOST_EPOCHS_MAX and not self.host.options.original_history
        topic = self.host.meta.topics.by_id.get(log.topic)
        reuses_name = topic is None or bool(topic.reuses_name)
        may_replace_lost = 0 <= log.promoted_at <= job.offset  # the promotion may have been forced
        return may_follow_restore or may_replace_lost or reuses_name or job.is_foreign


def _ending_in(record: KeyRecord) -> Ending:
    state = _STORED_STATES.get(dict(record.headers).get(ENDING), "dead")
    return Ending(state, (record.value or b"").decode(errors="replace"))
