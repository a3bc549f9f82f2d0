"""The focus on queues whose leader changes often.

The queue workload for seven virtual seconds, while leaders are deposed, stopped and killed. Replies to retries are
lost. A seed takes a few seconds.
"""

from collections.abc import Mapping
from typing import ClassVar, override

from corgi.base.cluster.command import Buffer
from corgi.base.ids import GroupId, NodeId, Slot
from corgi.core.state.machine import Machine
from corgi.lab.sim.focus.scenario import Scenario

REPLY_LOST_SHARE = 0.3  # of the values that record a failed attempt


class Failovers(Scenario):
    """The general queue workload, alone. Replies to retries are often lost, so that workers send them again."""

    workloads: ClassVar[Mapping[str, object]] = {"queues": True}
    fault_kinds = ("depose", "hand-over", "stop", "kill", "power-all")
    faults_s = 7.0
    checks = ("queue-lost", "queue-again", "queue-attempts")

    @override
    def start(self) -> None:
        self._applied: dict[GroupId, tuple[Slot, int]] = {}  # the newest slot, and the attempts recorded up to it
        self.cluster.on_apply.append(self._lose_reply)

    def _lose_reply(self, machine: Machine, slot: Slot, _value: Buffer) -> None:
        newest, before = self._applied.get(machine.group, (0, 0))
        if slot <= newest or self.faults.healed:
            return
        tries = [tried for _, one in machine.settled.items() for _, tried in one.tries.entries()]
        attempts = sum(tried.attempts for tried in tries if not (tried.suspect or tried.holder))
        self._applied[machine.group] = slot, attempts
        if attempts > before and self.chance.random() < REPLY_LOST_SHARE:
            self.cluster.count("retry_replies_lost")
            self.context.connections.cut(NodeId(machine.leader_node))
