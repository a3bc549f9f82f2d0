"""The focus on values that are damaged on a majority, while the remaining node has voted for lookalikes that lost.

A leader is cut off while it proposes. The others choose values of the same length in those slots, and all their copies
are then damaged. Only values that a snapshot covers are damaged, because others would stop the Paxos group.

A node serves the chosen value or an error (``invented-value``). A reader skips no offset without ``record-lost``
(``silent-loss``), and only damaged values are reported as lost (``false-loss``).
"""

import asyncio
from dataclasses import replace
from functools import partial
from itertools import count
from random import Random
from typing import override

from corgi.base.cluster.command import Buffer, CommandKind, encode_data
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, NodeId, Offset, Slot, TopicId
from corgi.base.limits import KIB
from corgi.base.records import encode_batch
from corgi.broker.service.fence import Unfenced
from corgi.client.consume.replay import replay
from corgi.client.topics.api import Topics
from corgi.client.transport.requests import info_of
from corgi.core.state.outcomes import Outcome
from corgi.lab.sim.clients.context import RunContext
from corgi.lab.sim.clients.machines import Machine
from corgi.lab.sim.clients.retrying import RETRY_S, is_transient, until_done
from corgi.lab.sim.cluster import ClusterOptions
from corgi.lab.sim.faults import Faults
from corgi.lab.sim.focus.scenario import Scenario
from corgi.lab.sim.process import Process
from corgi.lab.sim.world import WALL_AT_ZERO_MS

TOPIC = "fragile"
PADDING = 200  # so that values soon leave the cache of recent ones
WRITE_S = 0.015
LOOKALIKES = 6
ISOLATED_WRITES = 60  # enough that the isolated node needs a snapshot
ISOLATED_SHARE = 0.8  # of the episodes; in the others, the remaining node has the true values
PROBE_S = 0.25


class MajorityDamage(Scenario):
    """Checks that a node serves the chosen value or `record-lost`, and that readers skip nothing."""

    faults_s = 5.0
    paces_s = (1.0, 2.0)
    settle_s = 45.0
    required = ("values_damaged_on_majority",)
    checks = ("invented-value", "silent-loss", "false-loss")

    def __init__(self, context: RunContext, faults: Faults) -> None:
        super().__init__(context, faults)
        self._topic, self._group = TopicId(0), GroupId(0)
        self._numbers = count()
        self._acknowledged: dict[int, bytes] = {}  # by offset
        self._damaged: set[Slot] = set()

    @classmethod
    @override
    def shape(cls, drawn: ClusterOptions, chance: Random) -> ClusterOptions:
        scrubbing = chance.choice((0, 96 * KIB))
        roomy = replace(drawn, window_slots=8, flight_bytes_max=64 * KIB)  # for several losing votes
        return replace(roomy, tail_bytes_max=4 * KIB, far_slots=chance.choice((20, 20, 4096)), scrub_bytes_s=scrubbing)

    @override
    def start(self) -> None:
        self.spawn("operator", self._operate)

    async def _operate(self, machine: Machine) -> None:
        await until_done(partial(Topics(machine.shell).create, TOPIC, partitions=1, exist_ok=True))
        info = await until_done(partial(info_of, machine.shell, TOPIC))
        self._topic, self._group = info.topic, GroupId(info.groups[0])
        while not (self.faults.healed and self._damaged):
            await self._episode()
            for _ in range(4):
                self._probe()
                await asyncio.sleep(PROBE_S)
        await self._read_all(machine)

    # -- writing and damaging ------------------------------------------------------------------------------------------

    async def _episode(self) -> None:
        """Cut off the leader while it proposes, let the others choose other values, and damage those."""
        leader = next((one for one in self._running() if one.node.groups[self._group].replica.leading), None)
        if leader is None:
            return
        first = leader.node.groups[self._group].replica.prefix + 1
        others = [node for node in self.cluster.members if node != leader.id] or [leader.id]
        isolated = self.chance.random() < ISOLATED_SHARE
        ways = [way for node in others if isolated for way in ((leader.id, node), (node, leader.id))]
        self.faults.observer.disturbed()
        for way in ways:
            self.cluster.network.block(*way, reset=True)
        for _ in range(LOOKALIKES):
            self._write(leader.id)
            await asyncio.sleep(WRITE_S)
        for _ in range(ISOLATED_WRITES):
            self._write(self.chance.choice(others))
            await asyncio.sleep(WRITE_S)
        for process in filter(None, map(self.cluster.process_of, others)):
            process.call(process.node.storage.snapshots.demand, self._group)
        await asyncio.sleep(PROBE_S)
        for slot in (*range(first, first + LOOKALIKES), *self._last_chunk(others[0])):
            self._damage(Slot(slot), others)
        for way in ways:
            self.cluster.network.unblock(*way)

    def _last_chunk(self, node: NodeId) -> list[Slot]:
        """Return the slot of the topic's newest chunk, if it has one. The lookalikes' rivals may be in it by now."""
        process = self.cluster.process_of(node)
        log = None if process is None else process.node.groups[self._group].machine.partitions.get((self._topic, 0))
        return [] if log is None else [entry.slot for entry in map(log.entry, range(log.count)) if entry.chunk][-1:]

    def _write(self, node: NodeId) -> None:
        """Submit one message as a value of its own. All such values have the same length."""
        process = self.cluster.process_of(node)
        if process is None:
            return
        value = b"%08d" % next(self._numbers) + bytes(PADDING)
        batch = encode_batch([(None, value, (), WALL_AT_ZERO_MS + int(self.world.now * 1000))])

        def decided(outcome: Outcome) -> None:
            if not outcome.error:
                self._acknowledged[outcome.appends[0].base_offset] = value

        body = encode_data([(self._topic, 0, batch)])
        submit = partial(process.node.submit, timeout_s=0.5, fence=Unfenced.REQUEST)
        process.call(submit, self._group, CommandKind.DATA, body, decided)
        self.context.history.other_operations += 1

    def _damage(self, slot: Slot, nodes: list[NodeId]) -> None:
        """Flip a bit in each node's copy, if a snapshot covers it. Otherwise a restart would stop the group."""
        processes = [one for one in map(self.cluster.process_of, nodes) if one is not None and self._retains(one, slot)]
        if len(processes) < len(nodes) or slot in self._damaged:
            return
        self._damaged.add(slot)
        self.cluster.count("values_damaged_on_majority")
        self.world.note("faults", f"damage slot {slot} of group {self._group} on {nodes}")
        for process in processes:
            table, disk = process.node.groups[self._group].slots, process.computer.disk
            position = table.position(slot) + self.chance.randrange(table.length(slot))
            segment, offset = divmod(position, disk.segment_bytes)
            if offset < len(disk.segments.get(segment, b"")):  # another fault may have removed it
                disk.segments[segment][offset] ^= 1 << self.chance.randrange(8)
            disk.damaged = True

    def _retains(self, process: Process, slot: Slot) -> bool:
        table = process.node.groups[self._group].slots
        covered = any(name.group == self._group and name.slot >= slot for name in process.computer.disk.snapshots)
        return covered and table.count(slot) > 0 and table.position(slot) >= 0

    def _running(self) -> list[Process]:
        return list(filter(None, map(self.cluster.process_of, self.cluster.up())))

    # -- reading -------------------------------------------------------------------------------------------------------

    def _probe(self) -> None:
        """Read each damaged value on every node, as a fetch would."""
        for process in self._running():
            for slot in sorted(self._damaged):
                process.call(self._read_value, process, slot)

    def _read_value(self, process: Process, slot: Slot) -> None:
        def served(value: Buffer | CorgiError | None) -> None:
            if value is None:
                return
            chosen = self.cluster.ledger.votes.slots[self._group, slot].value
            if self.tally.fails("invented-value", not isinstance(value, CorgiError) and value != chosen):
                self.context.violate("invented-value", f"node {process.id} serves a value that slot {slot} never had")

        if slot <= process.node.groups[self._group].machine.applied:
            served(process.node.values.read(self._group, slot, served))

    async def _read_all(self, machine: Machine) -> None:
        """Read the topic through the SDK, continuing after each offset that is reported as lost."""
        topics, offset, end = Topics(machine.shell), 0, max(self._acknowledged, default=-1) + 1
        while offset < end:
            try:
                async for message in replay(machine.shell, topics, TOPIC, offset, end, None, committed=False):
                    self._check_message(offset, message.offset, message.value)
                    offset = message.offset + 1
                self._check_message(offset, end, None)
                return
            except CorgiError as error:
                if error.code == "record-lost":
                    self._check_loss(offset)
                    offset += 1
                elif not is_transient(error):
                    raise
                await asyncio.sleep(RETRY_S)

    def _check_message(self, expected: int, offset: int, value: bytes | None) -> None:
        if self.tally.fails("silent-loss", offset != expected):
            self.context.violate("silent-loss", f"a reader got from offset {expected} to {offset} without an error")
        if value is not None and self.tally.fails("invented-value", self._acknowledged.get(offset, value) != value):
            self.context.violate("invented-value", f"offset {offset} has {value[:8]!r}, which was not acknowledged")

    def _check_loss(self, offset: int) -> None:
        """Judge by the newest index. A lagging replica's may still refer to batches that a chunk has replaced."""
        machines = [one.node.groups[self._group].machine for one in self._running()]
        log = max(machines, key=lambda machine: machine.applied).partitions[self._topic, 0]
        slot = log.entry(log.find(Offset(offset))).slot
        self.cluster.count("losses_reported")
        if self.tally.fails("false-loss", slot not in self._damaged):
            self.context.violate("false-loss", f"offset {offset} in slot {slot} is reported as lost, but is intact")
