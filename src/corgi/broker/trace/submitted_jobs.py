"""What the log says about submitted jobs: where a delayed one is stored, and how one without a result has ended."""

from collections.abc import Collection, Sequence
from functools import partial

from corgi.base.batches.compiled_codec import DecodedRecord
from corgi.base.ids import DELAY, Offset
from corgi.base.jobs.job_results import Ending, State, token_of
from corgi.base.jobs.settlements import BROKER_NAMES, EXPLANATIONS, STARTED_LATER, Cause
from corgi.base.records import Header, may_hold, read_batch
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.trace.assembly import Assembled, Assembly
from corgi.broker.trace.index import HistoryIndexes
from corgi.broker.trace.jobs import Job, check_open, pick, read_one, run_job
from corgi.broker.trace.search import SCAN_BYTES_MAX, Scan
from corgi.core.delivery.ports import ReadValue
from corgi.core.state.delays.timers import message_of
from corgi.core.state.partitions.index import PartitionLog
from corgi.wire.trace_bounds import TRACED_MAX
from corgi.wire.trace_messages import EventInfo, FindMessages

_STATES: dict[str, State] = {
    "done": "no_result",
    "dead": "dead",
    "cancelled": "cancelled",
    "purged": "purged",
    "expired": "expired",
    "skipped": "skipped",
    "filtered": "filtered",
}
# These also pass over jobs that have ended before, so they never replace an ending.
_SWEEPS = {BROKER_NAMES[cause] for cause in (Cause.RESET, Cause.RETENTION, Cause.NOTHING_TO_DELIVER)}
# These settle only open jobs, so they are the cause even if the history before them is gone.
_EXACT = {BROKER_NAMES[cause] for cause in (Cause.RETENTION, Cause.EXPIRY)}


class JobHistory:
    """Implements ``queues.outcomes.sources.History``."""

    def __init__(self, host: ServiceHost, indexes: HistoryIndexes, read: ReadValue) -> None:
        self._host = host
        self._indexes = indexes
        self._read = read

    async def endings(
        self, group: PaxosGroup, log: PartitionLog, consumers: str, jobs: Collection[tuple[int, bytes]]
    ) -> dict[tuple[int, bytes], Ending]:
        """Return how settled jobs have ended in a consumer group, by offset and token. IDs can share an offset."""
        tokens: dict[int, list[bytes]] = {}
        for offset, token in sorted(jobs):
            tokens.setdefault(offset, []).append(token)
        endings: dict[tuple[int, bytes], Ending] = {}
        while tokens:
            assembly = Assembly(self._host, self._indexes, lambda *_: [], group, log)
            for one in await self._run(group, log, assembly.run(list(tokens)[:TRACED_MAX])):
                is_identified = one.job_token is not None or one.trace.record is not None
                for token in tokens.pop(one.trace.offset):
                    ending = _ending_of(one, consumers, token, log)
                    endings[one.trace.offset, token] = ending._replace(is_identified=is_identified)
        return endings

    async def find(
        self,
        group: PaxosGroup,
        log: PartitionLog,
        tokens: Collection[bytes],
        first_open: int,
        since_ms: int,
        until_ms: int = -1,
    ) -> dict[bytes, int]:
        """Return the offsets of the stored messages with these tokens.

        The search covers all offsets from ``first_open`` on, and within a work limit those since ``since_ms``.
        With ``until_ms``, it leaves out the later messages.
        """
        return await self._run(group, log, _find(group, log, tokens, first_open, since_ms, until_ms))

    async def timer_headers(self, group: PaxosGroup, log: PartitionLog, offset: int) -> Sequence[Header]:
        """Return the headers of the job in the timer at this offset of `__delay`."""
        return await self._run(group, log, _timer_headers(group, offset))

    async def _run[T](self, group: PaxosGroup, log: PartitionLog, job: Job[T]) -> T:
        return await run_job(self._host.steps, self._read, group, job, partial(check_open, log))


def _ending_of(assembled: Assembled, consumers: str, token: bytes, log: PartitionLog) -> Ending:
    """Return the job's last ending. It has several if it was reopened, or if its consumer group was deleted.

    A handler's error is as private as a result, so it needs the token of the message or of its dead letter.
    """
    trace = assembled.trace
    if assembled.job_token not in (None, token):
        return Ending("deleted")
    if trace.record is not None and token_of(trace.record.headers) != token:
        return Ending("deleted")
    is_copied = log.mirror is not None or trace.offset < log.promoted_at  # it may have ended in the primary
    is_complete = not (trace.history_start_ms or is_copied)
    ending = None
    for position, event in assembled.endings:
        is_sweep = event.by in _SWEEPS and event.kind not in ("done", "dead")
        if event.group == consumers and (ending is None or not is_sweep):
            ending = _ending_after(event, has_result=consumers in assembled.with_results, is_complete=is_complete)
            ending = ending and ending._replace(position=position)
    if ending is not None and ending.state == "dead" and assembled.job_token is None:
        return ending._replace(text="")
    if ending is not None:
        return ending
    if is_complete and consumers in assembled.late_starters:
        return Ending("skipped", STARTED_LATER, is_recorded=False)
    if trace.offset < log.start:
        text = EXPLANATIONS[Cause.RETENTION]
        return Ending("expired", text, is_recorded=False, is_certain=is_complete)
    return Ending("result_expired", is_recorded=False)


def _ending_after(event: EventInfo, *, has_result: bool, is_complete: bool) -> Ending | None:
    if event.kind == "done" and has_result:
        return Ending("succeeded", "", event.timestamp)
    if event.kind == "unknown":  # the broker has settled it, and the history before that is gone
        state: State = "skipped" if event.by == BROKER_NAMES[Cause.RESET] else "expired"
        return Ending(state, "", event.timestamp, is_certain=event.by in _EXACT)
    if event.kind in _STATES:
        is_certain = is_complete or event.kind != "purged"  # the ranges of a purge span settled jobs
        return Ending(_STATES[event.kind], event.text, event.timestamp, is_certain=is_certain)
    return None


def _find(
    group: PaxosGroup, log: PartitionLog, tokens: Collection[bytes], first_open: int, since_ms: int, until_ms: int
) -> Job[dict[bytes, int]]:
    scan = Scan(group, log, FindMessages(log.topic, log.partition, 1, since_ms=since_ms, until_ms=until_ms))
    scan.start = min(scan.start, first_open)
    missing = set(tokens)
    found: dict[bytes, int] = {}

    def is_wanted(record: DecodedRecord) -> bool:
        return token_of(record.headers) in missing

    while missing and scan.resume >= 0 and (scan.cost < SCAN_BYTES_MAX or scan.before > first_open):
        for batch in (yield from scan.read(scan.earlier())):
            if len(missing) > 1 or any(may_hold(batch.data, token) for token in missing):
                for offset, record in (yield from scan.select(batch, is_wanted, len(missing))):
                    token = token_of(record.headers) or b""
                    found.setdefault(token, offset)
                    missing.discard(token)
    return found


def _timer_headers(group: PaxosGroup, offset: int) -> Job[Sequence[Header]]:
    stored = yield from read_one(group, group.machine.partitions[DELAY, int(group.id)], offset)
    timer = None if stored is None else (yield from pick(stored, [Offset(offset)])).get(offset)
    if timer is None or timer.value is None:
        return ()
    return read_batch(message_of(timer.value), checked=True)[0].headers
