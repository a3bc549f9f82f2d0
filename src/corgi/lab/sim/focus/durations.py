"""The focus on long durations in an idle cluster, which failovers and restarts must not begin again.

Other workloads write so often that a leader would lose little by forgetting the time since the last value.

A new leader counts from when it applied its predecessor's last value (ADR 12). If it did so only during its takeover,
the idle time before that is lost. That interval is excused, up to the time between two ticks.

One lease or deduplication window of 30 s in an idle cluster. Leaders hand over or are deposed every 3 s, or all nodes
restart just before the end.

It ends on time (``duration-early``, ``duration-late``).
"""

import asyncio
from functools import partial
from typing import override

from corgi.base.cluster.command import Buffer, CommandKind, iter_commands
from corgi.base.ids import Ballot, GroupId, Slot, ballot_node
from corgi.broker.node.node import Node
from corgi.client.consume.api import ConsumerApi
from corgi.client.consume.leases.polls import PollTerms
from corgi.client.consume.timed import Leases, poll_leases
from corgi.core.state.machine import Machine as StateMachine
from corgi.lab.sim.checks.true_time import LATE_S, Deadline, Kind
from corgi.lab.sim.clients.machines import Machine
from corgi.lab.sim.clients.retrying import attempt, until_done
from corgi.lab.sim.focus.scenario import Scenario
from corgi.lab.sim.process import Process

TOPIC, GROUP = "tasks", "sqs"
DURATION_S = 30.0
PROBE_FROM_S = 28.0  # a request may write a value, which records the time
PROBE_S = 0.5
RESTART_SHARE = 0.35  # of the seeds
RESTART_AT_S = 27.0
FAILOVER_EVERY_S = 3.0  # less than the interval between ticks
PAXOS_GROUP = GroupId(1)  # the default for the topic's name; administrators keep the other one busy
TAKEOVER_S = 0.2  # the longest that a new leader takes to complete the log
TICKS_APART_S = 6.0  # at most
PENDING_VALUES = 5
PENDING_APART_S = 0.03


class Durations(Scenario):
    """One lease or deduplication window, and either frequent failovers or a late restart of all nodes."""

    fault_kinds = ("clock-jump", "suspend", "depose", "kill")
    paces_s = (15.0,)
    faults_s = DURATION_S + 2
    settle_s = 3 * DURATION_S
    required = ("durations_ended",)
    checks = ("duration-early", "duration-late")

    @override
    def start(self) -> None:
        self._is_lease = self.chance.random() < 0.5
        self._chosen_at: list[float] = []  # when each slot was first applied
        self._applied_at: dict[StateMachine, float] = {}  # when each replica last applied a value
        self._took_over_at = 0.0
        self._lost: list[tuple[float, float]] = []  # the end and the length of each excused interval
        self.cluster.on_apply.append(self._applied)
        self.spawn("application", self._run)
        if self.chance.random() < RESTART_SHARE:
            self.world.at(RESTART_AT_S, self.faults.inject, "power-all")
            return
        fail_over = self.chance.choice((self._hand_over, self._depose))
        for number in range(1, int(self.faults_s / FAILOVER_EVERY_S)):
            self.world.at(number * FAILOVER_EVERY_S, fail_over)

    def _leaders(self) -> list[Process]:
        processes = filter(None, map(self.cluster.process_of, self.cluster.up()))
        return [process for process in processes if process.node.groups[PAXOS_GROUP].replica.leading]

    def _hand_over(self) -> None:
        self.faults.observer.disturbed()
        for process in self._leaders():
            others = [node for node in self.cluster.members if node != process.id]
            if others:
                process.call(process.node.groups[PAXOS_GROUP].replica.handover, self.chance.choice(others))

    def _depose(self) -> None:
        """Leave an isolated leader with several values, which the leader after the next may still choose."""
        self.faults.inject("depose")
        for process in self._leaders():
            for number in range(PENDING_VALUES):
                self.world.after(number * PENDING_APART_S, process.call, _write_barrier, process.node)

    def _applied(self, machine: StateMachine, slot: Slot, value: Buffer) -> None:
        """Record the idle time before the takeover of a leader that lacked the last value."""
        if machine.group != PAXOS_GROUP:
            return
        now, leader = self.world.now, self.cluster.process_of(ballot_node(Ballot(machine.leader_ballot)))
        if slot > len(self._chosen_at):
            self._chosen_at.append(now)
        lacked = self._applied_at.get(machine, 0.0) > now - TAKEOVER_S
        self._applied_at[machine] = now
        leads = leader is not None and leader.node.groups[PAXOS_GROUP].machine is machine
        if not leads or all(command.kind != CommandKind.EPOCH for command in iter_commands(value)):
            return
        before = [at for at in self._chosen_at[: slot - 1] if at <= now - TAKEOVER_S]
        idle_from, self._took_over_at = max([self._took_over_at, *before]), now
        if lacked and all(start < idle_from for start in self.time.starts):  # a restart has its own allowance
            self._lost.append((now, min(now - idle_from, TICKS_APART_S)))

    def _is_overdue(self, deadline: Deadline, at: float) -> bool:
        lost_s = sum(length_s for end, length_s in self._lost if end > deadline.set_at)
        if deadline.due + LATE_S < at <= deadline.due + LATE_S + lost_s:
            return self.tally.fails("duration-late", broken=True, exemption="leader lacked the last value")
        return self.time.too_late("duration-late", deadline._replace(due=deadline.due + lost_s), at)

    async def _run(self, machine: Machine) -> None:
        mq = ConsumerApi(machine.shell)
        await until_done(partial(mq.topics.create, TOPIC, partitions=1, queues=True, exist_ok=True))
        if self._is_lease:
            await until_done(partial(mq.publish, TOPIC, b"job", key="job"))  # a second copy waits for the first
        begin = partial(self._lease, Leases(machine.shell)) if self._is_lease else partial(self._open_window, mq)
        earliest = Deadline(Kind.DURATION, self.world.now, self.world.now + DURATION_S)
        while not await until_done(begin):  # an attempt whose response was lost may have begun it
            await asyncio.sleep(PROBE_S)
            earliest = Deadline(Kind.DURATION, self.world.now, self.world.now + DURATION_S)
        latest = earliest.by(self.world.now)
        await asyncio.sleep(PROBE_FROM_S)
        while True:
            asked_at, began_again = self.world.now, await attempt(begin())
            if began_again is not False:  # after an error, it may have begun again
                break
            if self._is_overdue(latest, asked_at):
                self.context.violate("duration-late", f"{latest} has not ended")
            await asyncio.sleep(PROBE_S)
        if began_again and self.time.too_early("duration-early", earliest, self.world.now):
            self.context.violate("duration-early", f"{earliest} has ended")
        self.cluster.count("durations_ended")

    async def _lease(self, leases: Leases) -> bool:
        """Return whether a poll received the message."""
        return bool(await poll_leases(leases, TOPIC, PollTerms(GROUP, 1, DURATION_S, PROBE_S)))

    async def _open_window(self, mq: ConsumerApi) -> bool:
        """Return whether the ID was accepted."""
        return not (await mq.publish(TOPIC, b"job", key="job", dedup_id="job", dedup_for=DURATION_S)).duplicate


def _write_barrier(node: Node) -> None:
    node.submit(PAXOS_GROUP, CommandKind.BARRIER, b"", lambda _outcome: None, timeout_s=PROBE_S)
