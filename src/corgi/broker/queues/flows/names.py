"""The service that names jobs, and finds them by name (ADR 99).

A name is a head in the partition of its job, so one command stores both, and the leader knows when the name is free.
To keep it unique in the topic, a client takes three steps:

1. It reserves the name in the job's partition.
2. It clears the reservations of all other partitions, and stops if one of them has a job with the name.
3. It binds the name, which is refused unless the reservation of step 1 is still there.

Invariant: no two partitions bind one name. Each would have cleared the other before that one's step 1, and after its
own. A client that dies leaves only a reservation, which hinders nobody.
"""

from functools import partial
from hashlib import blake2b

from msgspec.structs import replace

from corgi.base.auth.access import Kind, Operation
from corgi.base.errors import OK, CorgiError
from corgi.base.ids import GroupId
from corgi.base.jobs.job_results import TOKEN_CHARACTERS, token_of
from corgi.base.ports import ClientSession
from corgi.base.records import read_batch
from corgi.broker.access.check import Check
from corgi.broker.access.declarations import handles
from corgi.broker.access.permissions import awaits_jobs
from corgi.broker.access.submitters import may_learn_token, recorded_submitter
from corgi.broker.queues.flows.journals import RECORD_BYTES, Journals, Round
from corgi.broker.queues.flows.leader import Tools
from corgi.broker.queues.flows.name_holders import stand_in
from corgi.broker.queues.flows.records import Head, NameHolder
from corgi.broker.queues.flows.service import Flows, runs_jobs
from corgi.broker.queues.partition import Partition
from corgi.broker.queues.settlement.settlements import SUBMIT_S
from corgi.broker.service.dates import required
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.service import Service
from corgi.broker.service.validation import check_capacity, check_plain_batch, check_writable
from corgi.broker.service.waits import barrier
from corgi.core.state.delays.timers import encode_timer
from corgi.wire.name_messages import ClaimName, ClaimNameReply, FindName, FindNameReply
from corgi.wire.outcome_messages import JobQuery


def _may_claim(check: Check, message: ClaimName, _: memoryview) -> None:
    """Require the right to publish. A worker may name a stored job without it."""
    name = check.name_of(message.topic)
    if message.step == "submit" or message.offset < 0 or check.caller.has(Operation.WRITE, Kind.TOPIC, name):
        check.manages(message.topic)
    else:
        check.topic_id(Operation.READ, message.topic)
        runs_jobs(check, name)


class JobNames(Service):
    """Serves FindName and ClaimName."""

    def __init__(self, tools: Tools, flows: Flows, router: PartitionRouter) -> None:
        self._tools = tools
        self._host = tools.host
        self._flows = flows
        self._router = router

    @handles(FindName, permission=awaits_jobs, messaging=True)
    async def find(self, client: ClientSession, message: FindName) -> FindNameReply:
        """Read without the leader's memory, so that this also works in a standby and in a frozen topic."""
        key = _key_of(message.name)
        async with self._tools.led.leading(message.topic, message.partition) as part:
            await self._tools.led.barrier(part)
            if not self._flows.has_steps(message.topic):  # this node may not have heard of that topic yet
                await barrier(self._host, GroupId(0), timeout_s=SUBMIT_S)
            journals = self._flows.stored_journals(part)
            head = None if journals is None else (await journals.heads([key]))[key]
            return FindNameReply(OK, "", await self._holder_for(client, part, key, head))

    @handles(ClaimName, permission=_may_claim, messaging=True)
    async def claim(self, client: ClientSession, message: ClaimName, payload: memoryview) -> ClaimNameReply:
        key, batch = _key_of(message.name), bytes(payload)
        async with self._tools.led.leading(message.topic, message.partition) as part:
            journals = await self._flows.journals_of(part)
            submitter = recorded_submitter(client, self._host.groups[part.group].level)
            for _ in range(3):  # another request may bind the name while this one reads
                seen = (await journals.heads([key]))[key]
                if (holder := await self._holder_for(client, part, key, seen)) is not None:
                    return ClaimNameReply(OK, "", holder)
                due_ms = self._admit(part, message, batch) if batch else -1
                edit = partial(_take_step, part, message, batch, due_ms, submitter, seen)
                if (outcome := await journals.change([key], edit, len(batch) // RECORD_BYTES)) is not None:
                    return _reply(journals, key, *outcome)
        raise CorgiError("unsettled", f"other requests are claiming the name {message.name!r}")

    async def _holder_for(
        self, client: ClientSession, part: Partition, key: bytes, head: Head | None
    ) -> JobQuery | None:
        """Return the job that has a name, or its stand-in if the client may not learn its token."""
        job = await self._tools.holders.of(part, head)
        if job is None or head is None or head.holder is None:
            return None
        topic = self._host.meta.topics.by_id.get(part.log.topic)
        if topic is None:
            raise CorgiError("unsettled", "this node does not know the topic yet")
        return job if may_learn_token(client, topic.name, head.holder.submitter) else stand_in(key, job)

    def _admit(self, part: Partition, message: ClaimName, batch: bytes) -> int:
        """Validate a new job, and return its due time or -1. A refused command would fail its whole round."""
        route, payload = self._router.to_publish(message.topic, message.partition), memoryview(batch)
        due_ms = message.due_ms
        if due_ms < 0 <= message.delay_ms:
            due_ms = required(self._host.timekeeper.date_ms()) + message.delay_ms
        is_single = check_plain_batch(payload).record_count == 1
        jobs = check_writable(route.due_at(due_ms), payload, later=due_ms >= 0) if is_single else []
        if not is_single or token_of((jobs or read_batch(payload, checked=True))[0].headers) != message.token:
            raise CorgiError("invalid-argument", "a name needs one job, with the request's token")
        check_capacity(route, payload)
        timers, timer = self._host.groups[part.group].machine.timers, _timer_of(message.token)
        if due_ms >= 0 and (timer in timers.by_id or timer in timers.history):
            raise CorgiError("unsettled", "a delayed job with this token has just been stored")
        return due_ms


def _take_step(
    part: Partition, message: ClaimName, batch: bytes, due_ms: int, submitter: bytes, seen: Head | None, round_: Round
) -> tuple[Round, Head | None, int] | None:
    """Return the round, the name's head, and the index of its job's batch or -1. None: it has a new holder."""
    key = _key_of(message.name)
    head = round_.heads[key]
    if head is not None and head.holder is not None and head.holder != (seen and seen.holder):
        return None
    reservation, index = b"" if head is None else head.reservation, -1
    new = Head(round_.now_ms, part.log.end)
    if message.step == "clear":
        if head is not None:
            round_.put(key, None)
    elif message.step == "reserve":
        if not reservation:  # unlike a token, an offset is never used for a second reservation
            round_.put(key, replace(new, reservation=b"%d" % round_.steps_end))
    elif reservation and reservation == message.reservation:
        holder = NameHolder(message.token, message.offset if message.step == "add" else -1, submitter=submitter)
        if due_ms >= 0:
            holder = replace(holder, timer=_timer_of(message.token), due_ms=due_ms)
            round_.timers.append(
                encode_timer(holder.timer, due_ms, message.topic, message.partition, batch, round_.now_ms)
            )
        elif batch:
            index = len(round_.jobs)
            round_.jobs.append(batch)
        round_.put(key, replace(new, holder=holder))
    else:
        return round_, None, index
    return round_, round_.heads[key], index


def _reply(journals: Journals, key: bytes, round_: Round, head: Head | None, index: int) -> ClaimNameReply:
    """Return the reply for a stored round. A later round adds a new job's offset, which saves readers a search."""
    if head is None or (stored := head.holder) is None:
        return ClaimNameReply(OK, "", None, b"" if head is None else head.reservation)
    if index < 0:
        return ClaimNameReply(OK, "", stored.query)
    located = replace(stored, offset=round_.job_offsets[index])
    _ = journals.change([key], partial(_record_offset, key, stored, located))
    return ClaimNameReply(OK, "", located.query)


def _record_offset(key: bytes, stored: NameHolder, located: NameHolder, round_: Round) -> None:
    if (head := round_.heads[key]) is not None and head.holder == stored:
        round_.put(key, replace(head, holder=located))


def _key_of(name: str) -> bytes:
    """Return the key of a name's head, which has the form of a token."""
    return blake2b(name.encode(), digest_size=TOKEN_CHARACTERS // 2, person=b"job name").hexdigest().encode()


def _timer_of(token: bytes) -> bytes:
    return bytes.fromhex(token.decode())
