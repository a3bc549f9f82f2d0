"""One member of a consumer group on plain topics: its assigned units, from assignment to handover.

The handler runner and iterators both build on it. They take messages in batches and settle them one by one.

Invariant: a message is delivered only while its unit is assigned. A unit is released only when none of its messages is
running and its offset is committed, or when its rebalance timeout has expired.
"""

import asyncio
import logging
from collections.abc import Coroutine, Iterable, Mapping, Sequence
from math import ceil
from typing import Any, Protocol

from corgi.base.errors import CorgiError
from corgi.base.ids import TopicId
from corgi.base.jobs.trace_records import FailedAttempt
from corgi.base.support.backoff import Backoff
from corgi.client.consume.loop_watcher import watch_loop
from corgi.client.consume.options import ConsumeOptions
from corgi.client.consume.partitions.committer import Committer
from corgi.client.consume.partitions.heartbeat_keeper import HeartbeatKeeper
from corgi.client.consume.partitions.idle_warnings import warn_while_idle
from corgi.client.consume.partitions.pending_results import until_stored
from corgi.client.consume.partitions.retry_units import RetryUnits
from corgi.client.consume.partitions.start_offsets import Origin, StartOffset, StartOffsets
from corgi.client.consume.partitions.stored_pages import read_table
from corgi.client.consume.partitions.streams import Streams
from corgi.client.consume.partitions.units import (
    AssignedUnit,
    Finished,
    InFlightCommit,
    UnitMessage,
    UnitSettler,
    UnitState,
)
from corgi.client.consume.result_batches import Result
from corgi.client.consume.retry_policy import RetryPolicy
from corgi.client.core.membership import Membership
from corgi.client.core.subscriber import Start
from corgi.client.core.unit_notes import NO_NOTES, UnitNotes
from corgi.client.tasks import start_task
from corgi.client.transport.shell import Shell
from corgi.wire.group_messages import Assigned, Unit

logger = logging.getLogger("corgi.client")
ROUTE_RETRY_S = 0.05  # between requests for a topic's added partitions
LEAVE_S = 5.0  # for the final commits and the leave request
POSITIONS_S = 1.0  # the least time between two commits of a slice that has only passed other slices' messages


class MemberListener(Protocol):
    """The consumer that uses the member."""

    def notify(self) -> None:
        """Messages may be available, or the member has failed."""
        ...

    def drained(self, unit: AssignedUnit) -> None:
        """The unit is being handed over, so no more of its messages may start."""
        ...

    def dropped(self, unit: AssignedUnit) -> None:
        """The unit is gone, and its running messages can no longer be acknowledged."""
        ...

    def stored(self, unit: AssignedUnit, commit: InFlightCommit) -> None:
        """A commit has succeeded."""
        ...

    def copy_refused(self) -> None:
        """The cluster has refused a commit that contained a dead letter or a retry record."""
        ...


class GroupMember:
    """Joins a consumer group, streams the assigned units and commits their offsets.

    Attributes:
        error: The reason why the member has stopped, if it has.
        handovers: Number of units that were assigned to it.
        lost_units: Number of units that were taken away without a handover.
    """

    def __init__(
        self,
        shell: Shell,
        options: ConsumeOptions,
        listener: MemberListener,
        settler: UnitSettler | None,
        origin: Origin | None = None,
    ) -> None:
        """``origin``, if given, supplies each unit's start offset in place of its committed offset."""
        self.options = options
        self.error: CorgiError | None = None
        self.units: dict[Unit, AssignedUnit] = {}
        self.retry_units = RetryUnits(self.units, lambda: self.options)
        self.handovers = 0
        self.lost_units = 0
        self._shell = shell
        self._listener = listener
        self._settler = settler
        self.start_offsets = StartOffsets(shell, options.member.group, options.required, options.start, origin)
        self._tasks: set[asyncio.Task[None]] = set()
        self._revoked: dict[AssignedUnit, asyncio.TimerHandle] = {}
        self._positions_timer: asyncio.TimerHandle | None = None
        self._progressed: asyncio.Event = asyncio.Event()
        self._followed: Mapping[str, TopicId] | None = None
        self._unfollowed: dict[AssignedUnit, StartOffset] = {}
        self._closing = False
        self._closed = asyncio.Event()
        self._client_closing = False  # the client is closing, but commits are still possible
        self.streams = Streams(
            shell, options, self.units, lambda: self.membership.member, listener.notify, self.fail, self._filtered
        )
        self.streams.on_deleted = self.fenced
        interval_s = 0.0 if options.semantics != "at_least_once" else options.commit_interval_s
        self.committer = Committer(shell, options.member.group, lambda: self.membership.member, interval_s, self)
        self.committer.are_whole = options.semantics == "exactly_once"
        core = shell.core
        backoff = Backoff(core.options.retry_min_s, core.options.retry_max_s, lambda: 0.5)
        self.membership = Membership(
            options.member,
            core.requests,
            core.routing,
            shell.core.clock,
            backoff,
            lambda: f"{options.member.client or 'corgi'}-{shell.token()}",
            shell.wake,
            self,
        )
        core.memberships.add(self.membership)
        if core.refusal is not None:
            self.membership.end(core.refusal)
        shell.on_close[self._close_with_client] = None
        if options.semantics == "exactly_once":
            shell.before_lookup[self._until_stored] = None
        if not shell.loop.is_closed():
            watch_loop(shell, HeartbeatKeeper, options.member.session_ms / 1000)
            self._start(warn_while_idle(shell, self.membership, lambda: not self.units))
        shell.wake()

    def follow(self, topics: Mapping[str, TopicId]) -> None:
        """Subscribe to these topics from now on. The deletion of one is no longer an error.

        The coordinator assigns by name, so it also assigns a topic that was created again. That one may have queues,
        and belong to another source. Its units therefore start only once a call has named its id.
        """
        self.streams.follows = True
        self._followed = topics
        if topics.keys() != set(self.options.required):
            self._subscribe(self.options.with_topics(list(topics)))
        waiting, self._unfollowed = self._unfollowed, {}
        for unit, found in waiting.items():
            if self.units.get(unit.key) is unit:
                self._begin(unit, found)

    @property
    def stores_all_keys(self) -> bool:
        """Whether the cluster stores any number of parked keys."""
        return self._shell.core.routing.has_cursor_pages

    # Taking

    def take(self, *, fair: bool = False) -> list[UnitMessage] | None:
        """Return the messages of one batch. See ``Streams.take``."""
        if self.options.member.slices > 1 and self._positions_timer is None:
            after_s = max(POSITIONS_S, self.options.commit_interval_s)
            self._positions_timer = self._shell.loop.call_later(after_s, self._positions_due)
        return [] if self._client_closing else self.streams.take(fair=fair)

    def _positions_due(self) -> None:
        """Commit the slices without messages of their own, which would otherwise count as lagging."""
        self._positions_timer = None
        if self.error is None and not self._closing:
            self.commit_positions()

    @property
    def closing(self) -> bool:
        return self._closing

    @property
    def streaming(self) -> bool:
        """Whether it has joined the group and streams all its units."""
        begun = all(unit.state is not UnitState.STARTING for unit in self.units.values())
        return self.membership.joined and self.streams.attached and begun

    def finished(self, unit: AssignedUnit) -> None:
        """Schedule a commit after messages of the unit were settled."""
        if unit.state is UnitState.DRAINING and not unit.running:
            self.committer.touch(unit, now=True)
            self._check_drained(unit)
        else:
            self.committer.touch(unit)

    def commit_positions(self) -> None:
        """Commit every unit now, also one that has only passed other slices' messages, or has only started."""
        for unit in self.units.values():
            if unit.state is not UnitState.STARTING:
                self.committer.touch(unit, now=True)

    def commit_first(self, messages: Sequence[UnitMessage]) -> None:
        """Commit the offsets of at-most-once messages. ``MemberListener.stored`` then receives them."""
        touched: dict[AssignedUnit, None] = {}
        for message in messages:
            unit = message.held
            unit.progress.done(message.offset)
            unit.handed.append(message)
            touched[unit] = None
        for unit in touched:
            self.committer.touch(unit, now=True)

    def commit(self, message: UnitMessage, results: Sequence[Result], failure: FailedAttempt | None) -> None:
        """Acknowledge a message with the next commit of its unit, atomically with its results."""
        unit = message.held
        unit.finished.append(Finished(message.offset, tuple(results), failure))
        unit.has_copies |= failure is not None and bool(results)
        self.committer.touch(unit, now=True)

    def count_failure(self, message: UnitMessage, delay_s: float) -> None:
        """Store with the next commit that a message's attempt has failed, and when its next one is due."""
        unit = message.held
        unit.counts.fail(message.offset, message.attempt, ceil(self._shell.wall() + delay_s))
        self.committer.touch(unit)

    def backoff_left_s(self, message: UnitMessage, policy: RetryPolicy) -> float:
        """Return for how long a message that an earlier owner has failed must still wait, within this one's policy."""
        unit = message.held
        return min(unit.counts.of(message.offset).due_s - self._shell.wall(), policy.backoff_max_s)

    async def commit_now(self, unit: AssignedUnit) -> None:
        """Wait until the unit's present progress and notes are committed, or the unit is gone."""
        version = unit.version + 1 + (unit.in_flight is not None)
        self.committer.touch(unit, now=True)
        while unit.version < version and not self.committer.idle(unit):
            self._progressed.clear()
            await self._progressed.wait()

    def rewind(self, unit: AssignedUnit) -> None:
        """Let the unit's running messages finish, and then start it again at its checkpoint."""
        if unit.state is UnitState.ACTIVE:
            self._drain(unit)

    async def _until_stored(self, topic: TopicId, key: bytes) -> None:
        await until_stored(self.units.values(), self._progressed, topic, key)

    def uncommit_unstarted(self, messages: Iterable[UnitMessage]) -> None:
        """At most once, take back the commits of unstarted messages, so that the next owner receives them."""
        offsets: dict[AssignedUnit, list[int]] = {}
        for message in messages:
            offsets.setdefault(message.held, []).append(message.offset)
        for unit, some in offsets.items():
            if unit.state is UnitState.GONE:
                logger.warning("%s/%d was reassigned: %d messages from offset %d were committed but never handled",
                               unit.topic, unit.partition, len(some), min(some))  # fmt: skip
                continue
            unit.progress = unit.progress.without(some)
            unit.reset = True
            self.committer.touch(unit, now=True)

    def fail(self, error: CorgiError) -> None:
        """Stop with an error."""
        if self.error is None:
            self.error = error
            self._listener.notify()

    # Pause and seek

    def pause(self, partitions: Iterable[int] | None) -> None:
        """Stop delivering from these partitions, or from all if None."""
        self.streams.pause(partitions)

    def resume(self, partitions: Iterable[int] | None) -> None:
        self.streams.resume(partitions)
        self._listener.notify()

    def seek(self, topic: str, partition: int, offset: int) -> None:
        """Move a partition to an offset and abandon its unsettled messages. Raises "not-delivered".

        Units that are being handed over are left to their next owners.
        """
        stream = self.streams.of(topic, partition)
        for unit in [one for one in stream.units.values() if one.state is UnitState.ACTIVE]:
            self._listener.dropped(unit)
            unit.lanes = type(unit.lanes)()
            unit.failing.clear()
            unit.head_offsets.clear()
            unit.finished.clear()
            unit.handed.clear()
            unit.begin(offset)
            unit.reset = True
            self.committer.touch(unit, now=True)
        self.streams.open(stream, Start("offset", offset))

    # Membership events

    def joined(self, missing: tuple[str, ...]) -> None:
        if found := self.membership.retry_topics:  # they hold the dead letters that an operator has retried
            self._subscribe(self.options.with_topics(self.options.required, found))
        awaited = [topic for topic in missing if topic not in self.options.optional]
        if awaited:
            logger.warning("consumer group %r is waiting for topics that do not exist: %s", self.options.member.group,
                           ", ".join(awaited))  # fmt: skip
        self._listener.notify()

    def gained(self, key: Unit, assigned: Assigned) -> None:
        unit = self._hold(key, assigned)
        found = self.start_offsets.known(unit, assigned)
        if assigned.is_orphaned:
            self._begin_later(unit, self.start_offsets.read(unit, self.membership.member, is_orphaned=True))
        elif found is None:
            self._begin_later(unit, self.start_offsets.find(unit, assigned.offset))
        else:
            self._begin(unit, found)

    def regained(self, key: Unit, assigned: Assigned) -> None:
        unit = self._hold(key, assigned)
        self._begin_later(unit, self.start_offsets.read(unit, self.membership.member))

    def revoked(self, key: Unit) -> None:
        unit = self.units.get(key)
        if unit is None:  # already dropped after a fenced commit
            self.membership.released(key)
            return
        if unit.state is UnitState.STARTING:
            self._release(unit)
            return
        grace_s = self.options.member.rebalance_ms / 1000 * 0.8
        self._revoked[unit] = self._shell.loop.call_later(grace_s, self._give_up, unit)
        self._drain(unit)

    def lost(self, key: Unit) -> None:
        unit = self.units.get(key)
        if unit is not None:
            self.lost_units += 1
            self._drop(unit)

    def failed(self, error: CorgiError) -> None:
        self.fail(error)

    # CommitListener

    def stored(self, unit: AssignedUnit, commit: InFlightCommit) -> None:
        unit.has_copies &= bool(unit.finished)
        self._listener.stored(unit, commit)
        self._check_drained(unit)

    def all_committed(self, unit: AssignedUnit) -> None:
        self._check_drained(unit)

    def fenced(self, unit: AssignedUnit) -> None:
        self.lost_units += 1
        if unit in self._revoked:
            self._give_away(unit)
            return
        self._drop(unit)
        self.membership.changed()

    def moved(self, unit: AssignedUnit, notes: UnitNotes = NO_NOTES) -> None:
        """Abandon the work in flight and restart at the committed offset, or leave that to the unit's next owner.

        ``notes`` are those of the unit's version, if its last commit is known to be stored.
        """
        if unit in self._revoked:
            self._give_away(unit)
            return
        unit.in_flight = None
        self.committer.forget(unit)
        self._listener.dropped(unit)
        key, epoch = unit.key, unit.owner_epoch
        unit.end()
        self._progressed.set()
        fresh = AssignedUnit(self._settler, unit.topic, key, epoch, unit.version, unit.metadata)
        if notes is not NO_NOTES:
            fresh.notes, fresh.table = notes, unit.table
        self.units[key] = fresh
        self.streams.detach(unit)
        if (partner := self.retry_units.partner_of(fresh)) is not None:
            self._shell.loop.call_soon(self._check_drained, partner)
        self._begin_later(fresh, self.start_offsets.read(fresh, self.membership.member))

    def refused(self, unit: AssignedUnit, error: CorgiError) -> None:
        if unit.has_copies:
            logger.warning("%s/%d: a commit with dead letters was refused, so its messages are redelivered: %s",
                           unit.topic, unit.partition, error)  # fmt: skip
            self._listener.copy_refused()
            self.moved(unit)
            return
        self._drop(unit)
        self.fail(error)

    # Shutdown

    async def close(self) -> None:
        """Commit, release the units and leave the group. Running messages are abandoned."""
        if self._closing:
            await self._closed.wait()
            return
        self._closing = True
        try:
            async with asyncio.timeout(LEAVE_S):
                if self.error is None or self._client_closing or self.error.code == "record-lost":
                    await self._store_all()
                await self._shell.until(self.membership.leave)
        except TimeoutError:
            logger.warning("consumer group %r: the final commit or leave request timed out", self.options.member.group)
        finally:
            self.start_offsets.close()
            for task in self._tasks:
                task.cancel()
            self._shell.core.memberships.remove(self.membership)
            self.membership.ended = True
            for unit in list(self.units.values()):
                self._drop(unit)
            self._shell.on_close.pop(self._close_with_client, None)
            self._shell.before_lookup.pop(self._until_stored, None)
            self._closed.set()
            await self.committer.close()

    async def _close_with_client(self) -> None:
        """Close this member as part of the client's graceful shutdown."""
        if self.error is None:
            self._client_closing = True
            self.fail(CorgiError("closed", "the client is closed"))
            for unit in list(self.units.values()):
                self._listener.drained(unit)
        await self.close()

    async def _store_all(self) -> None:
        """Wait until every unit's progress is committed."""
        self.committer.are_whole = True
        self.commit_positions()
        while not all(map(self.committer.idle, self.units.values())):
            self._progressed.clear()
            await self._progressed.wait()

    # Units

    def _subscribe(self, options: ConsumeOptions) -> None:
        self.options = self.streams.options = options
        self.membership.options = options.member
        self.membership.changed()

    def _filtered(self, unit: AssignedUnit) -> None:
        self.committer.touch(unit)

    def _hold(self, key: Unit, assigned: Assigned) -> AssignedUnit:
        unit = AssignedUnit(
            self._settler, assigned.name, key, assigned.owner_epoch, assigned.version, assigned.metadata
        )
        unit.take_cursor(assigned)
        unit.is_added = assigned.is_added
        self.units[key] = unit
        self.handovers += 1
        return unit

    def _is_followed(self, unit: AssignedUnit) -> bool:
        if self._followed is None or unit.topic in self.options.optional:
            return True
        return self._followed.get(unit.topic) == unit.topic_id

    def _begin(self, unit: AssignedUnit, found: StartOffset) -> None:
        if not self._is_followed(unit):
            self._unfollowed[unit] = found
            return
        route = self._shell.core.routing.topics.get(unit.topic)
        if route is not None and route.topic == unit.topic_id and unit.partition >= route.partitions:
            self._shell.core.need_topic(unit.topic)  # the coordinator has learned of the added partition first
            self._begin_later(unit, asyncio.sleep(ROUTE_RETRY_S, found))
            return
        if found.committed and unit.unread_table is not None:
            self._begin_later(unit, self._with_table(unit, found))
            return
        unit.committed = (found.offset, found.ranges) if found.committed else None
        notes = unit.notes if found.committed else unit.notes._replace(parked_end=0, parked=())
        unit.begin(found.offset, found.ranges, notes, found.suspects_end)
        if found.decided:
            unit.reset = True
            self.committer.touch(unit, now=True)
        self.streams.attach(unit)
        if self.retry_units.partner_of(unit) is not None:
            self._listener.notify()

    async def _with_table(self, unit: AssignedUnit, found: StartOffset) -> StartOffset:
        await read_table(self._shell, self.options.member.group, unit)
        return found

    def _begin_later(self, unit: AssignedUnit, finding: Coroutine[Any, Any, StartOffset]) -> None:
        """Start the unit once its start offset is known."""

        async def begin() -> None:
            try:
                found = await finding
            except CorgiError as error:
                if self.units.get(unit.key) is not unit:
                    return
                if error.code == "consumer-fenced":
                    self.fenced(unit)
                else:
                    self.fail(error)
                return
            if self.units.get(unit.key) is unit and unit.state is UnitState.STARTING:
                self._begin(unit, found)

        self._start(begin())

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        """Start a task that is cancelled when the member closes."""
        task = start_task(work, loop=self._shell.loop)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _drain(self, unit: AssignedUnit) -> None:
        unit.state = UnitState.DRAINING
        self._listener.drained(unit)
        self.committer.touch(unit, now=True)
        self._shell.loop.call_soon(self._check_drained, unit)

    def _check_drained(self, unit: AssignedUnit) -> None:
        self._progressed.set()
        partner = self.retry_units.partner_of(unit)
        if partner is not None and self.retry_units.is_retry(unit):
            self._check_drained(partner)
        elif partner is not None and (partner.running or not self.committer.idle(partner)):
            return
        if unit.state is not UnitState.DRAINING or unit.running or not self.committer.idle(unit):
            return
        if unit in self._revoked:
            self._release(unit)
        elif not self._closing:
            self.moved(unit, unit.notes)

    def _give_up(self, unit: AssignedUnit) -> None:
        """Release a unit whose rebalance timeout has expired, although messages are still running."""
        logger.warning("consumer group %r: %s/%d was reassigned while handlers were running", self.options.member.group,
                       unit.topic, unit.partition)  # fmt: skip
        self._give_away(unit)

    def _give_away(self, unit: AssignedUnit) -> None:
        self._listener.dropped(unit)
        self._release(unit)

    def _release(self, unit: AssignedUnit) -> None:
        self._drop(unit, notified=True)
        self.membership.released(unit.key)

    def _drop(self, unit: AssignedUnit, *, notified: bool = False) -> None:
        timer = self._revoked.pop(unit, None)
        if timer is not None:
            timer.cancel()
        if self.units.get(unit.key) is unit:
            del self.units[unit.key]
        self.streams.detach(unit)
        self.committer.forget(unit)
        unit.end()
        if (partner := self.retry_units.partner_of(unit)) is not None:
            self._shell.loop.call_soon(self._check_drained, partner)
        if not notified:
            self._listener.dropped(unit)
        self._progressed.set()
        self._listener.notify()
