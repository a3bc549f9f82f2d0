"""Publishing delayed messages before they are due, at an operator's request.

The commands are those of ``release``: each publishes messages and ends their timers, and is refused as a whole if one
of the timers has ended. So a message is published once, even if it becomes due or is cancelled meanwhile.

Invariant: a request has one command in flight, with the timers that are due first, so a key keeps its order.
"""

from collections import deque
from collections.abc import Awaitable
from functools import partial

from msgspec.structs import replace

from corgi.base.batches.batch import ATTRIBUTE_CODEC, parse_header
from corgi.base.batches.compression import CODEC_NAMES
from corgi.base.cluster.command import Buffer, CommandKind, encode_data
from corgi.base.errors import OK, CorgiError, write_error
from corgi.base.ids import DELAY, Offset
from corgi.base.jobs.origin_headers import TIMER, is_named
from corgi.base.ports import ClientSession
from corgi.base.records import encode_batch, read_batch
from corgi.broker.access.declarations import handles
from corgi.broker.delays import rules
from corgi.broker.delays.batches import Batches
from corgi.broker.delays.release import COMMAND_BYTES, SUBMIT_TIMEOUT_S, TIMERS_PER_COMMAND, WHOLE
from corgi.broker.service.delivering import DeliveryService
from corgi.broker.service.end_notices import notice_topic_of
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.router import PartitionRouter
from corgi.broker.service.service import Service
from corgi.broker.service.tasks import WAIT, Steps, Task, run_task
from corgi.broker.service.timer_messages import TimerMessages
from corgi.broker.service.validation import check_not_mirrored
from corgi.broker.service.waits import barrier, write
from corgi.core.state.commands import guard_timers_at
from corgi.core.state.delays.timer_keys import current_key, is_topic_key, keyed_holders, own_id
from corgi.core.state.delays.timer_table import NamedTimer, firing_key
from corgi.core.state.delays.timers import encode_ended
from corgi.wire.steering_messages import FireTimers, FireTimersReply

FIRED_MAX = 20_000  # timers in one request
FIRINGS_MAX = 256  # remembered requests that have fired a named timer
TIMER_COST = 2_048  # of finding or reading one timer, in bytes of the delivery schedule's budget


class EarlyRelease(Service):
    """See the module."""

    def __init__(self, host: ServiceHost, router: PartitionRouter, delivering: DeliveryService) -> None:
        self._host = host
        self._router = router
        self._delivering = delivering
        # The state does not record how a named timer has ended, so only this node can answer a repeated request.
        self._firings: deque[FireTimers] = deque(maxlen=FIRINGS_MAX)

    @handles(FireTimers, permission=rules.may_fire, audit=rules.audit_fire)
    def fire(self, client: ClientSession, message: FireTimers) -> Awaitable[FireTimersReply]:
        """Raises CorgiError if the request is refused before anything is proposed."""
        place = self._router.to_write(message.topic, message.partition)
        check_not_mirrored(place)
        if message.id is not None:
            config = self._host.meta.topics.by_id[message.topic].config
            message = replace(message, id=own_id(message.id, message.topic, config))
        return self._fire(self._host.groups[place.group], message)

    async def _fire(self, group: PaxosGroup, message: FireTimers) -> FireTimersReply:
        with self._host.driver.only_while(partial(_refusal, group)):
            await barrier(self._host, group.id, timeout_s=SUBMIT_TIMEOUT_S)
            if message.before < 0:
                if message.id is not None and not (_named(group, message) or await self._has_keyed(group, message)):
                    raise CorgiError("timer-over")
                return FireTimersReply(OK, "", 0, group.machine.partitions[DELAY, int(group.id)].end, more=True)
            if message in self._firings:
                return FireTimersReply(OK, "", 1, message.before)
            count, more = await self._fire_all(group, message)
            while more and message.id is not None:  # a name can mean many timers, and its client asks only once
                further, more = await self._fire_all(group, message)
                count += further
        if count and message.token:
            self._firings.append(message)
        if message.id is not None and group.machine.timers.history.cancelled(message.id):
            raise CorgiError("timer-over", "the delayed message was cancelled")
        return FireTimersReply(OK, "", count, message.before, more)

    async def _has_keyed(self, group: PaxosGroup, message: FireTimers) -> bool:
        wake = self._delivering.schedule.wake
        return is_topic_key(message.id or b"") and bool(await run_task(lambda _: _keyed(group, message), wake))

    async def _fire_all(self, group: PaxosGroup, message: FireTimers) -> tuple[int, bool]:
        """Return the number of fired timers, and whether any are left."""
        wake = self._delivering.schedule.wake
        timers = deque(await run_task(lambda _: _find(group, message), wake))
        more = len(timers) >= FIRED_MAX
        count = 0
        while timers:
            body, fired = await run_task(partial(self._command, group, timers), wake)
            if not fired:
                continue
            try:
                await write(
                    self._host, group.id, CommandKind.DATA, body, timeout_s=SUBMIT_TIMEOUT_S, fence=Unfenced.GUARDED
                )
            except CorgiError as error:
                if error.code == "unsettled" and count:  # one of them has ended; the next request finds the others
                    return count, True
                if count or error.code == "not-leader":
                    raise write_error(error, in_doubt=True) from None
                raise
            count += fired
        return count, more

    def _command(self, group: PaxosGroup, timers: deque[NamedTimer], task: Task) -> Steps[tuple[bytes, int]]:
        """Remove the next timers, and return the command that fires those that are pending, and their number."""
        now_ms = self._host.wall_ms()
        batches = Batches(now_ms)
        messages = TimerMessages(group, self._delivering.values, task)
        fired: list[tuple[bytes, Offset]] = []
        while timers and len(fired) < TIMERS_PER_COMMAND and batches.size < COMMAND_BYTES:
            if (refusal := _refusal(group)) is not None:
                raise refusal
            id_, timer = timers[0]
            log = group.machine.partitions.get((timer.topic, timer.partition))
            if log is None or group.machine.timers.by_id.get(id_) != timer:
                timers.popleft()
                yield TIMER_COST
                continue
            batch = messages.read(id_, timer)
            if batch is None:
                yield WAIT
                continue
            if isinstance(batch, CorgiError):
                raise batch.copy()
            if len(batch):
                if log.settings.ended_topic or notice_topic_of(self._host.meta, timer.topic):
                    batch = _marked(batch, log.batch_bytes_max)
                batches.add(timer.topic, timer.partition, _dated(batch, now_ms), log.batch_bytes_max)
            fired.append((id_, timer.offset))
            timers.popleft()
            yield TIMER_COST + len(batch)
        if not fired:
            return b"", 0
        ended = encode_ended([id_ for id_, _ in fired], now_ms, cancelled=False)
        named = [(id_, offset) for id_, offset in fired if is_named(id_)]  # a name may have been used again
        guards = [guard_timers_at(named)] if named else WHOLE
        return encode_data([*batches.take(), (DELAY, int(group.id), ended)], guards), len(fired)


def _refusal(group: PaxosGroup) -> CorgiError | None:
    if group.is_serving and group.replica.leading:
        return None
    return CorgiError("not-leader", "another node leads the partition")


def _named(group: PaxosGroup, message: FireTimers) -> list[NamedTimer]:
    """Return the timer that a request names, if it is pending in the request's topic."""
    id_ = current_key(group.machine.timers.by_id, message.id or b"", message.partition)
    timer = group.machine.timers.by_id.get(id_) if id_ else None
    return [] if timer is None or timer.topic != message.topic else [(id_, timer)]


def _keyed(group: PaxosGroup, message: FireTimers) -> Steps[list[NamedTimer]]:
    """Return the timers of all keys in the request's partition, if it has a topic's id."""
    found: list[NamedTimer] = []
    for one in keyed_holders(group.machine.timers.by_id, message.id or b"", [message.partition]):
        if one is not None and one[1].topic == message.topic:
            found.append(one)
        yield TIMER_COST
    return found


def _find(group: PaxosGroup, message: FireTimers) -> Steps[list[NamedTimer]]:
    """Return the timers that a request fires, in the order of their due times."""
    if message.id is not None:
        named = _named(group, message) + (yield from _keyed(group, message))
        return sorted([one for one in named if one[1].offset < message.before], key=lambda one: firing_key(*one))
    frozen = group.machine.timers.by_id.freeze()
    found: list[NamedTimer] = []
    for key in frozen.in_order((message.topic,)):
        if key is not None:
            id_, timer = frozen.decode(key)
            if timer.offset < message.before:
                found.append((id_, timer))
        if len(found) >= FIRED_MAX:
            break
        yield TIMER_COST
    return found


def _marked(batch: Buffer, bytes_max: int) -> Buffer:
    """Add the header TIMER to the tasks of a framework, whose producer may not have set it, if it fits."""
    records = read_batch(batch, checked=True)
    if all(TIMER in dict(record.headers) for record in records):
        return batch
    fields = [(record.key, record.value, [*record.headers, (TIMER, b"true")], record.timestamp) for record in records]
    marked = encode_batch(fields, codec=CODEC_NAMES[parse_header(batch).attributes & ATTRIBUTE_CODEC])
    return marked if len(marked) <= bytes_max else batch


def _dated(batch: Buffer, now_ms: int) -> Buffer:
    """Replace timestamps in the future, because the SDK gives a delayed message its due time as the timestamp."""
    if parse_header(batch).attributes:  # it is compressed, and from another client
        return batch
    records = read_batch(batch, checked=True)
    return encode_batch([(one.key, one.value, one.headers, min(one.timestamp, now_ms)) for one in records])
