"""The service that debounces jobs, on the leader of their partition.

A burst of submits is one job. Each replaces the job's named timer with one that has the new message and the same token,
so every submitter's ID leads to the one outcome. The command's guard names the old timer's offset, so it is refused if
that has fired meanwhile, and the submit then starts the next job.

Each user has its own bursts, or one would get the result of another's value. While the timer with the name and the key
is another user's, a burst takes a **personal** timer with that name, and keeps it. A burst without a submitter, such
as one from before feature level 12, is open to all.

Invariant: a deduplication entry for the request is part of the command, so a late copy changes nothing.
"""

from hashlib import blake2b
from typing import NamedTuple, override

from corgi.base import levels
from corgi.base.auth.access import Operation
from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.errors import OK, UNSETTLED, CorgiError, error_from_number
from corgi.base.ids import DELAY, GroupId
from corgi.base.jobs import job_results
from corgi.base.jobs.origin_headers import DEBOUNCED_SINCE, personal_name
from corgi.base.ports import ClientSession
from corgi.base.records import RecordFields, encode_batch
from corgi.broker.access.declarations import handles
from corgi.broker.access.permissions import on_topic
from corgi.broker.access.submitters import recorded_submitter, submitter_in, with_submitter
from corgi.broker.delays.deduplication import DUPLICATE, PUBLISHED
from corgi.broker.delays.requests import check_repeatable
from corgi.broker.delays.timer_names import TimerNames
from corgi.broker.service.bounds import timeout_s
from corgi.broker.service.dates import required
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.futures import Future
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.job_reader import TimerReader
from corgi.broker.service.queries import Queries
from corgi.broker.service.router import PartitionRoute, PartitionRouter
from corgi.broker.service.service import Service
from corgi.broker.service.validation import check_capacity, check_plain_batch, check_writable
from corgi.broker.service.waits import Deadline, submit
from corgi.core.delivery.ports import ReadValue
from corgi.core.state.commands import guard_timers_at
from corgi.core.state.data_records import data_record
from corgi.core.state.delays.dedup import ID_BYTES, DedupEntry, Published
from corgi.core.state.delays.timer_keys import name_holders, new_key, public_id
from corgi.core.state.delays.timer_table import NamedTimer
from corgi.core.state.delays.timers import encode_ended, encode_timer
from corgi.core.state.queues.unique_names import plain_messages
from corgi.wire.debounce_messages import DEFAULT_NAME, SubmitDebounced, SubmitDebouncedReply

_OWN_HEADERS = (job_results.TOKEN, DEBOUNCED_SINCE)
_UNSPECIFIC = (
    "a debounced job with an argument, even a default one, needs a key or a timer_id, or it would replace others; "
    'pass what the job is about, as in key="customer-17"'
)


class _Burst(NamedTuple):
    """A pending job, and the date of its first submit."""

    token: bytes
    since_ms: int
    submitter: bytes


class Debouncing(Service):
    """The submits of one job take turns, because their commands would refuse each other."""

    def __init__(
        self, host: ServiceHost, router: PartitionRouter, queries: Queries, names: TimerNames, read: ReadValue
    ) -> None:
        self._host = host
        self._router = router
        self._queries = queries
        self._names = names
        self._read = read
        self._last_turns: dict[bytes, Future[None]] = {}  # by the key of the timer

    @handles(SubmitDebounced, permission=on_topic(Operation.WRITE), messaging=True)
    async def submit(
        self, client: ClientSession, message: SubmitDebounced, payload: memoryview
    ) -> SubmitDebouncedReply:
        check_plain_batch(payload)
        route = self._router.to_publish(message.topic, message.partition)
        jobs = plain_messages(payload)
        if len(jobs) != 1 or not self._host.meta.topics.by_id[message.topic].settings.results_group:
            raise CorgiError("invalid-argument", "debounce needs one uncompressed job, and a topic with results")
        if jobs[0].value and jobs[0].key is None and message.timer_name == DEFAULT_NAME:
            raise CorgiError("invalid-argument", _UNSPECIFIC)
        job = jobs[0].key, jobs[0].value, [one for one in jobs[0].headers if one[0] not in _OWN_HEADERS], 0
        key = self._names.new_key(route.group, message.topic, message.partition, message.timer_name, payload)
        deadline = Deadline(self._host, timeout_s(message.timeout_ms))
        previous, turn = self._last_turns.get(key), Future[None]()
        self._last_turns[key] = turn
        try:
            if previous is not None:
                await previous
                await self._host.steps.next_step()
            if deadline.passed:
                raise CorgiError("overloaded", "too many submits are waiting to replace this debounced job")
            return await self._store(client, route, message, key, job)
        finally:
            if self._last_turns.get(key) is turn:
                del self._last_turns[key]
            turn.finish()

    @override
    def discard(self) -> None:
        self._last_turns.clear()

    async def _store(
        self, client: ClientSession, route: PartitionRoute, message: SubmitDebounced, shared: bytes, job: RecordFields
    ) -> SubmitDebouncedReply:
        home, group, wait_s = route.group, self._host.groups[route.group], timeout_s(message.timeout_ms)
        if not (group.is_serving and group.replica.leading):
            raise CorgiError("not-leader", "another node leads the partition")
        check_repeatable(self._host, home, message.repeat_until_ms)
        entry_id = blake2b(b"debounce/" + message.token, digest_size=ID_BYTES).digest()
        submitter = recorded_submitter(client, group.level)
        name = personal_name(message.timer_name, job[0], submitter)
        personal = new_key(message.topic, message.partition, name, group.level)
        if (first := group.machine.dedup_ids.find(entry_id)) is not None:
            return await self._repeated(home, first, shared, personal)
        date_ms = required(self._host.timekeeper.date_ms())
        key = personal if self._holder(home, personal) else shared
        burst = await self._burst_of(home, holder := self._holder(home, key))
        if key == shared and burst is not None and burst.submitter not in (b"", submitter):
            key, holder, burst = personal, None, None
        token, since_ms, _ = burst or _Burst(message.token, date_ms, submitter)
        due_ms = date_ms + message.delay_ms
        if message.delay_ms_max >= 0:
            due_ms = min(due_ms, since_ms + message.delay_ms_max)
        headers = [*job[2], (DEBOUNCED_SINCE, b"%d" % since_ms), (job_results.TOKEN, token.hex().encode())]
        batch = memoryview(encode_batch([(job[0], job[1], with_submitter(headers, submitter), due_ms)]))
        check_writable(route.due_at(due_ms), batch, later=True)
        if holder is None:
            check_capacity(route, batch)
        now_ms, old = self._host.wall_ms(), {} if holder is None else {holder[0]: holder[1].offset}
        records = [encode_ended(old, now_ms, cancelled=True)] if old else []
        records.append(encode_timer(key, due_ms, message.topic, message.partition, batch, now_ms))
        # A late copy may find another job's token, so only the window refuses it.
        entry = DedupEntry(entry_id, token, levels.remembered_ms(group.level), due_ms)
        guards = [guard_timers_at(list(old.items()))] if old else []
        body = encode_data([(DELAY, int(home), one) for one in records], guards, [data_record(entry)])
        outcome = await submit(self._host, home, CommandKind.DATA, body, timeout_s=wait_s, fence=Unfenced.REQUEST)
        if outcome.error in (DUPLICATE, UNSETTLED):
            if (first := await self._queries.query_one(PUBLISHED, home, entry_id, wait_s)) is None:
                raise CorgiError("unsettled", "the job's timer has just ended or started")
            return await self._repeated(home, first, shared, personal)
        if outcome.error:
            raise error_from_number(outcome.error, outcome.detail)
        return SubmitDebouncedReply(OK, "", token, public_id(key), due_ms)

    async def _repeated(self, home: GroupId, first: Published, shared: bytes, personal: bytes) -> SubmitDebouncedReply:
        """Return the result of an earlier attempt. Once its timer has ended, either name leads to its job."""
        burst = await self._burst_of(home, self._holder(home, personal))
        key = personal if burst is not None and burst.token == first.token else shared
        return SubmitDebouncedReply(OK, "", first.token, public_id(key), first.due_ms)

    def _holder(self, home: GroupId, key: bytes) -> NamedTimer | None:
        group = self._host.groups[home]
        if not (group.is_serving and group.replica.leading):
            raise CorgiError("not-leader", "another node leads the partition")
        return next(iter(name_holders(group.machine.timers.by_id, key)), None)

    async def _burst_of(self, home: GroupId, holder: NamedTimer | None) -> _Burst | None:
        """Return the job of a pending timer, or None if its message is lost."""
        if holder is None:
            return None
        key, timer = holder
        log = self._host.groups[home].machine.partitions[DELAY, int(home)]
        stored = await TimerReader(self._host, self._read, home, log, timer.topic).timer_at(timer.offset, key)
        if stored is None or not stored.jobs:
            return None
        headers = stored.jobs[0][2]
        token, since_ms = job_results.token_of(headers), job_results.offset_in(dict(headers).get(DEBOUNCED_SINCE), -1)
        if token is None or since_ms < 0:
            raise CorgiError("duplicate", "the timer_id belongs to a pending message that is not debounced")
        return _Burst(bytes.fromhex(token.decode()), since_ms, submitter_in(headers))
