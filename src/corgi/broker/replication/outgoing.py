"""Proposing and forwarding of queued commands at the end of an event loop iteration.

The commands from one iteration, and those that waited for the group's window, become the group's next value. A timer
(``due``) is needed only on high-latency links, during a backup's cut, and for commands that wait to share a round.

A large command waits until the replicas, or the link to the leader, have capacity for it. Small ones pass it
meanwhile. The groups share that capacity round-robin.
"""

from bisect import bisect_left
from collections.abc import Callable, Sequence
from functools import partial
from math import inf
from operator import attrgetter

from corgi.base.cluster.command import Buffer
from corgi.base.errors import DISK_FULL, NO_QUORUM, TIMEOUT
from corgi.base.ids import Slot
from corgi.base.limits import SLOT_APART_S, SLOTS_MAX, VALUE_COMMANDS_MAX
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.paxos_groups.group import Group
from corgi.broker.paxos_groups.proposals import NO_FENCE, Pending
from corgi.broker.peers.failure_detector import FailureDetector
from corgi.broker.replication.append_time import with_append_time
from corgi.broker.replication.apply_queue import ApplyQueue
from corgi.broker.replication.rounds import Rounds
from corgi.broker.storage.disk_space import DiskSpace
from corgi.broker.time.elapsed import ElapsedTime
from corgi.core.paxos.leader import Tenure
from corgi.core.paxos.messages import Forward, WantLeader

_ENCODED = attrgetter("encoded")
_LEADER_ACK = attrgetter("leader_ack")


class Outgoing:
    """Proposes or forwards the commands of all groups, or requests a leader for them."""

    def __init__(
        self,
        ctx: NodeContext,
        detector: FailureDetector,
        disk_space: DiskSpace,
        apply_queue: ApplyQueue,
        elapsed: ElapsedTime,
        rounds: Rounds,
    ) -> None:
        self._rounds = rounds
        self._ctx = ctx
        self._detector = detector
        self._disk_space = disk_space
        self._apply_queue = apply_queue
        self._elapsed = elapsed
        self.due = float("inf")  # when a slot that was refused in this iteration may be opened
        self._first = 0  # the group after the one that has last sent a large command

    def flush(self) -> bool:
        """Send the waiting commands of all groups, in one round. Return whether there were any.

        The group that has last sent a large command goes last.
        """
        ctx = self._ctx
        self.due = float("inf")
        numbers = sorted(ctx.sending)
        if len(numbers) > 1:
            first = bisect_left(numbers, self._first)
            numbers = numbers[first:] + numbers[:first]
            self._rounds.open()
        has_commands = False
        for number in numbers:
            group = ctx.groups[number]
            if group.proposals.queue.waiting or group.forwarded.queue.waiting:
                has_commands = True
                self.move(group)
            elif not (group.proposals.pending_bytes or group.awaited_to or (ctx.spread and group.remote)):
                ctx.sending.discard(number)
            if group.awaited_to:
                self.notify_origins(group)
        if len(numbers) > 1:
            self._rounds.close()
        return has_commands

    def expire(self, now: float) -> None:
        """Fail the commands that are past their deadline."""
        for number in sorted(self._ctx.sending):
            group = self._ctx.groups[number]
            if group.proposals.pending_bytes:
                group.proposals.expire(now, NO_QUORUM if group.replica.route() == 0 else TIMEOUT)

    def move(self, group: Group) -> None:
        """Send the group's waiting commands, as far as flow control allows."""
        tenure = group.replica.proposer.tenure
        ballot = NO_FENCE if tenure is None else tenure.ballot
        if group.proposals.fence not in (NO_FENCE, ballot):
            group.proposals.depose(ballot)
            if not (group.proposals.queued or group.forwarded.waiting):
                return
        disk_space = self._disk_space
        if group.id in disk_space.restricted or (
            disk_space.full and tenure is not None and not disk_space.for_messages
        ):
            self._refuse_messages(group)
        if tenure is None:
            self._forward(group)
        elif tenure.proposes:
            self._propose(group, tenure)

    def _refuse_messages(self, group: Group) -> None:
        """Reject messages because too few disks have free space. Remote origins learn this from heartbeats."""
        is_refused = partial(self._disk_space.refuses, group)
        group.forwarded.refuse(is_refused)
        for pending, outcome in group.proposals.refuse(is_refused, DISK_FULL):
            self._ctx.later(partial(pending.done, outcome))

    def notify_origins(self, group: Group) -> None:
        """Send the commit index immediately, because other nodes wait for the slots up to ``awaited_to``.

        Otherwise it travels with the next Accept or heartbeat, which saves every node one wake-up per round.
        """
        replica = group.replica
        if replica.proposer.tenure is None or replica.prefix >= group.awaited_to:
            group.awaited_to = Slot(0)
        replica.proposer.send_commit()

    def check(self, now: float) -> None:
        """Measure the backlogs, resend overdue forwards, and ask for the election of missing leaders."""
        for number in sorted(self._ctx.sending):
            group = self._ctx.groups[number]
            group.backlog.check(now)
            if group.proposals.pending_bytes and group.replica.proposer.tenure is None:
                linked = group.replica.route() != 0
                is_answered = partial(self._is_answered, group)
                group.proposals.retry_forwards(group.replica.ballot, now, linked=linked, is_answered=is_answered)
                if not linked and not group.is_serving:
                    self._want_leader(group)

    def _is_answered(self, group: Group, forwarded_at: float) -> bool:
        """Return whether a forward has no outcome although nothing is on the way, including slots that were missed."""
        route = group.replica.route()
        is_on_the_way = route != 0 and not self._ctx.network.is_answered(route, forwarded_at, group.id)
        return not (is_on_the_way or group.replica.learner.is_fetching)

    def _want_leader(self, group: Group) -> None:
        for peer in filter(self._detector.linked, group.newest_set.nodes):
            self._ctx.network.send(peer, WantLeader(group.id))

    def _forward(self, group: Group) -> None:
        ctx = self._ctx
        replica = group.replica
        group.forwarded.clear()
        route = replica.route()
        if route == 0:
            if group.is_serving:
                replica.want_leader()
            return
        hops = 0 if route == replica.leader else 1
        now = ctx.clock.now()
        proposals, options = group.proposals, ctx.options
        while proposals.queued and proposals.bytes_given < 2 * options.flight_bytes_max:
            is_full = proposals.bytes_given >= group.backlog.waiting_max or ctx.network.has_waiting(route, group.id)
            bytes_max = options.small_bytes if is_full else options.value_bytes_max
            taken = proposals.take(bytes_max, VALUE_COMMANDS_MAX, replica.ballot, now, bytes_max)
            if not (taken or is_full) and self._forwarded_bytes() < options.flight_bytes_max:
                taken = proposals.take(bytes_max, VALUE_COMMANDS_MAX, replica.ballot, now)
            if not taken:
                return
            ctx.count("forwarded", len(taken))
            payload = b"".join([pending.encoded for pending in taken])
            if len(payload) >= options.small_bytes:
                self._first = group.id + 1
            ctx.network.send(route, Forward(group.id, replica.ballot, hops, not group.is_serving), payload)

    def _propose(self, group: Group, tenure: Tenure) -> None:
        ctx = self._ctx
        if group.paused_until and ctx.clock.now() < group.paused_until:
            self.due = min(self.due, group.paused_until)
            return
        if (due_at := group.proposals.due_at) and not group.forwarded.waiting and ctx.clock.now() < due_at:
            self.due = min(self.due, due_at)
            return
        if group.id in self._apply_queue.waiting:
            self._apply_queue.urgent = True
            return  # the value would only wait in the apply queue
        while (group.forwarded.queue.waiting or group.proposals.queue.waiting) and self._may_open(group, tenure):
            commands, own = self._next_value(group, tenure)
            if not commands:
                return
            acks = list(filter(None, map(_LEADER_ACK, own)))
            now_ms = ctx.log_ms()
            if group.machine.append_time_topics:
                log_time_ms = group.machine.log_time_after(now_ms or ctx.wall_ms())
                commands = [with_append_time(group.machine, command, log_time_ms) for command in commands]
            value = self._elapsed.value(group, now_ms, commands, tenure.ballot)
            slot = group.replica.proposer.propose(value, _all(acks) if acks else None)
            if len(commands) > len(own):
                group.awaited_to = slot  # other nodes wait for its outcome

    def _may_open(self, group: Group, tenure: Tenure) -> bool:
        """Return whether another slot may be opened. High-latency links get extra slots, spaced SLOT_APART_S apart."""
        flights = tenure.flights
        if len(flights) < self._ctx.options.window_slots:
            return True
        if len(flights) >= SLOTS_MAX:
            return False
        at = tenure.opened_at + SLOT_APART_S
        if self._ctx.clock.now() < at:
            self.due = min(self.due, at)
            return False
        return sum([len(flight.value) for flight in flights.values()]) < group.replica.proposer.followers.window_bytes

    def _next_value(self, group: Group, tenure: Tenure) -> tuple[list[Buffer], list[Pending]]:
        """Take the commands that flow control lets into the next value, and return this node's own ones too."""
        options, proposals = self._ctx.options, group.proposals
        followers = group.replica.proposer.followers
        if proposals.pending_bytes - proposals.bytes_given < options.small_bytes and not group.forwarded.queue.waiting:
            return self._merge(group, tenure, options.value_bytes_max, inf)
        if not followers.has_room():
            if len(tenure.flights) >= options.window_slots:
                return [], []
            return self._merge(group, tenure, options.small_bytes, options.small_bytes)
        bytes_max = min(options.value_bytes_max, followers.value_bytes())
        commands, own = self._merge(group, tenure, bytes_max, options.value_bytes_max)
        waiting = not commands and (group.forwarded.waiting or proposals.queued)
        if waiting and self._in_flight() < options.flight_bytes_max:
            commands, own = self._merge(group, tenure, bytes_max, inf)
        if commands:
            self._first = group.id + 1
        return commands, own

    def _merge(
        self, group: Group, tenure: Tenure, bytes_max: int, size_max: float
    ) -> tuple[list[Buffer], list[Pending]]:
        """Collect the commands for one value. Forwarded ones go first, because they have waited longer."""
        commands: list[Buffer] = []
        if group.forwarded.queue.waiting:
            commands = group.forwarded.take(bytes_max, VALUE_COMMANDS_MAX, size_max)
        size = sum(map(len, commands))
        own: list[Pending] = []
        if size < bytes_max and len(commands) < VALUE_COMMANDS_MAX:
            count_max = VALUE_COMMANDS_MAX - len(commands)
            own = group.proposals.take(bytes_max - size, count_max, tenure.ballot, self._ctx.clock.now(), size_max)
            commands.extend(map(_ENCODED, own))
        return commands, own

    # -- flow control --------------------------------------------------------------------------------------------------

    def _forwarded_bytes(self) -> int:
        """Return the bytes of the forwarded commands that are larger than a full value, and have no outcome."""
        return sum(
            group.proposals.large_bytes_given for group in self._ctx.groups if group.replica.proposer.tenure is None
        )

    def _in_flight(self) -> int:
        """Return the bytes of the open slots that are larger than a full value."""
        bytes_max = self._ctx.options.value_bytes_max
        tenures = [tenure for group in self._ctx.groups if (tenure := group.replica.proposer.tenure) is not None]
        sizes = [len(flight.value) for tenure in tenures for flight in tenure.flights.values()]
        return sum(size for size in sizes if size > bytes_max)


def _all(calls: Sequence[Callable[[], None]]) -> Callable[[], None]:
    def call() -> None:
        for each in calls:
            each()

    return call
