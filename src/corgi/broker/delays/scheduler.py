"""The service that publishes the messages of recurring schedules, for the Paxos groups that this node leads.

A new leader may repeat a command of its predecessor. The second one finds the schedule advanced, and is refused whole.
While a schedule's owner may not publish, its times pass without a message.
"""

from functools import partial
from heapq import heapify, heappop, heappush
from typing import NamedTuple, Protocol, override

from corgi.base.auth.directory import Owner
from corgi.base.cluster.command import CommandKind, encode_data
from corgi.base.errors import DISK_FULL, CorgiError
from corgi.base.ids import GroupId, TopicId
from corgi.base.jobs import job_results
from corgi.base.jobs.cron import next_time_ms
from corgi.base.jobs.flows import derived_token
from corgi.base.jobs.origin_headers import scheduled_batch
from corgi.base.ports import ClientSession
from corgi.broker.delays.schedule_moves import ScheduleMoves, ScheduleName
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.scopes import Kind, Scope, Subject
from corgi.broker.service.service import Service
from corgi.broker.service.waits import Deadline, failure_of
from corgi.core.state.data_records import data_record
from corgi.core.state.delays.schedules import Fired, Phase, Schedule, ScheduleKey
from corgi.core.state.outcomes import Outcome

SUBMIT_TIMEOUT_S = 5.0
RETRY_MS = 250
DISK_FULL_RETRY_MS_MAX = 15_000  # on a full disk, a schedule waits for as long as it is already late
MOVE_CHECK_MS = 1_000  # a move that has not advanced for this long is completed here
PAUSED_CHECK_MS = 1_000
LATE_MS = 60_000  # with missed="skip", a time that is later than this is not published
FIRED_PER_TURN = 25  # evaluating an expression takes up to a millisecond
IN_FLIGHT_MAX = 200
BROKEN_RETRY_MS = 60_000  # for a schedule whose time zone this node does not know
SUSPENDED_NOTE_S = 60.0  # between log lines about suspended schedules


class _Key(NamedTuple):
    group: GroupId
    schedule: ScheduleKey


class _Due(NamedTuple):
    time_ms: int
    key: _Key


class Owners(Protocol):
    """The users on whose behalf schedules publish (``broker.users.service.Users``)."""

    def owner_for(self, client: ClientSession, topic: TopicId) -> Owner | None: ...

    def why_suspended(self, owner: Owner, topic: TopicId) -> str: ...


class Scheduler(Service):
    """``Release`` drives it while ``heap`` has entries, so that a node without schedules makes no calls for it.

    ``_due`` has the time of each schedule that is not in flight. Heap entries that differ from it are stale.
    """

    def __init__(self, host: ServiceHost, owners: Owners, moves: ScheduleMoves) -> None:
        self._moves = moves
        self._host = host
        self._owners = owners
        self._noted_at = float("-inf")
        self._due: dict[_Key, int] = {}
        self.heap: list[_Due] = []
        self._in_flight: set[_Key] = set()

    def changed(self, group: PaxosGroup) -> None:
        """Plan the schedules that were put or have fired."""
        schedules = group.machine.schedules
        changed, schedules.changed = schedules.changed, {}
        for key in changed:
            self._plan(_Key(group.id, key))

    @override
    def leader_changed(self, group: PaxosGroup) -> None:
        if group.is_serving and group.replica.leading:
            for key in group.machine.schedules.by_key:
                self._plan(_Key(group.id, key))

    def due_ms(self) -> int | None:
        """Return the date at which ``fire_due`` must be called."""
        return self.heap[0].time_ms if self.heap and len(self._in_flight) < IN_FLIGHT_MAX else None

    def fire_due(self, now_ms: int) -> None:
        for _ in range(min(FIRED_PER_TURN, IN_FLIGHT_MAX - len(self._in_flight))):
            if not self.heap or self.heap[0].time_ms > now_ms:
                return
            at_ms, key = heappop(self.heap)
            if self._due.get(key) == at_ms:
                del self._due[key]
                try:
                    self._fire(key, now_ms)
                except Exception as error:  # noqa: BLE001 - passed to the scope
                    self._set_aside(key, error)

    def _set_aside(self, key: _Key, error: Exception) -> None:
        """Plan one schedule again after a backoff. It stays due in the log, as during an outage."""
        topic, name = key.schedule
        self._in_flight.discard(key)
        subject = Subject(Kind.TOPIC, f"schedule {name!r}", topic=topic)
        Scope(self._host.scopes, subject, restart=partial(self._plan, key)).fail(error)

    @override
    def discard(self) -> None:
        self._due.clear()
        self.heap.clear()
        self._in_flight.clear()

    @override
    def gauges(self) -> dict[str, float]:
        return {
            "schedules": sum([len(group.machine.schedules.by_key) for group in self._host.groups if group.is_serving])
        }

    def _led(self, key: _Key) -> Schedule | None:
        group = self._host.groups[key.group]
        schedule = (
            group.machine.schedules.by_key.get(key.schedule) if group.is_serving and group.replica.leading else None
        )
        if schedule is None or (schedule.next_ms < 0 and schedule.phase is Phase.ACTIVE):
            return None
        return None if group.machine.partitions[schedule.topic, schedule.partition].dormant else schedule

    def _plan(self, key: _Key, not_before_ms: int = 0) -> None:
        schedule = self._led(key)
        if schedule is None or key in self._in_flight:
            return
        at_ms = max(schedule.next_ms, not_before_ms)
        if schedule.phase is not Phase.ACTIVE:
            at_ms = self._host.timekeeper.confirmed_ms() + MOVE_CHECK_MS
        if self._due.get(key) != at_ms:
            self._due[key] = at_ms
            heappush(self.heap, _Due(at_ms, key))
            self.wake()
        if len(self.heap) > 2 * len(self._due) + 100 or len(self._due) > 2 * self.gauges()["schedules"] + 100:
            self._due = {one: time_ms for one, time_ms in self._due.items() if self._led(one) is not None}
            self.heap = [_Due(time_ms, planned) for planned, time_ms in self._due.items()]
            heapify(self.heap)

    def _fire(self, key: _Key, now_ms: int) -> None:
        schedule, group = self._led(key), self._host.groups[key.group]
        if schedule is None or not group.is_serving:
            return
        if schedule.phase is not Phase.ACTIVE:
            self._host.driver.spawn(self._complete_move(key))
            return
        if schedule.next_ms > now_ms or group.machine.backups.paused:
            self._plan(key, now_ms + PAUSED_CHECK_MS)
            return
        try:
            time_ms, next_ms = _times(schedule, now_ms)
        except CorgiError as error:
            self._host.note("schedule-failed", group.id, f"schedule {schedule.name!r} cannot fire: {error.message}")
            self._plan(key, now_ms + BROKEN_RETRY_MS)
            return
        if schedule.owner is not None and (why := self._owners.why_suspended(schedule.owner, schedule.topic)):
            self._note_suspended(group.id, f"schedule {schedule.name!r} of {schedule.owner.user!r} is skipped: {why}")
            time_ms = -1
        batch = self._batch(group, schedule, time_ms) if time_ms >= 0 else b""

        def decided(outcome: Outcome) -> None:
            self._in_flight.discard(key)
            if not outcome.error:
                self._host.count("schedules_fired" if batch else "schedules_skipped")
            late_ms = now_ms - schedule.next_ms if outcome.error == DISK_FULL else 0
            pause_ms = max(RETRY_MS, min(late_ms, DISK_FULL_RETRY_MS_MAX))
            self._plan(key, self._host.timekeeper.confirmed_ms() + pause_ms if outcome.error else 0)

        fired = Fired(schedule.topic, schedule.name, schedule.version, schedule.next_ms, time_ms, next_ms)
        body = encode_data([(schedule.topic, schedule.partition, batch)] if batch else [], records=[data_record(fired)])
        self._in_flight.add(key)
        self._host.submit(group.id, CommandKind.DATA, body, decided, timeout_s=SUBMIT_TIMEOUT_S)

    def _batch(self, group: PaxosGroup, schedule: Schedule, time_ms: int) -> bytes:
        """Return the message of one run. In a topic with results it has a token, like a submitted job."""
        log = group.machine.partitions[schedule.topic, schedule.partition]
        if log.settings.results_group:
            token = derived_token(self._host.random.getrandbits(128).to_bytes(16))  # which hides the generator's state
            batch = scheduled_batch(schedule.name, schedule.batch, time_ms, [(job_results.TOKEN, token)])
            if len(batch) <= log.batch_bytes_max:  # a stored schedule may have left no space for it
                return batch
        return scheduled_batch(schedule.name, schedule.batch, time_ms)

    async def _complete_move(self, key: _Key) -> None:
        """It is not counted as in flight, so that moves which wait for a Paxos group delay no other schedule."""
        await failure_of(self._moves.complete(ScheduleName(*key.schedule), Deadline(self._host, SUBMIT_TIMEOUT_S)))
        self._plan(key)

    def _note_suspended(self, group: GroupId, text: str) -> None:
        now = self._host.clock.now()
        if now - self._noted_at >= SUSPENDED_NOTE_S:
            self._noted_at = now
            self._host.note("schedule-failed", group, text)


def _times(schedule: Schedule, now_ms: int) -> tuple[int, int]:
    """Return the time to publish for a schedule that is due (-1 for none), and its next time."""
    time_ms = schedule.next_ms
    next_ms = next_time_ms(schedule.cron, schedule.zone, time_ms)
    if schedule.missed != "all" and 0 <= next_ms <= now_ms:  # several times have passed; the latest stands for all
        time_ms = max(next_time_ms(schedule.cron, schedule.zone, now_ms + 1, reverse=True), next_ms)
        next_ms = next_time_ms(schedule.cron, schedule.zone, max(now_ms, time_ms))
    skipped = schedule.missed == "skip" and now_ms - time_ms > LATE_MS
    return -1 if skipped else time_ms, next_ms
