"""The focus on coordinators: many consumer groups get their first member while their coordinators are deposed.

No transfer changes an owner after a later coordinator has read the owners (``late-claim``).
"""

import asyncio
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from itertools import count
from typing import override

from corgi.base.cluster.command import Buffer, Command, CommandKind, iter_commands
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, Slot, TopicId, origin_node
from corgi.broker.consumers.terms import Term
from corgi.client.topics.api import Topics
from corgi.client.transport.requests import ask_for
from corgi.core.state.commands import Owner, decode_owner
from corgi.core.state.consumers.coordinators import kept_in
from corgi.core.state.consumers.cursors import CursorKey
from corgi.core.state.machine import Machine as State
from corgi.lab.sim.clients.context import RunContext
from corgi.lab.sim.clients.machines import Machine
from corgi.lab.sim.clients.retrying import until_done
from corgi.lab.sim.faults import Faults
from corgi.lab.sim.focus.scenario import Scenario
from corgi.wire.group_messages import GroupHeartbeat, GroupHeartbeatReply

TOPIC = "claimed"
PARTITIONS = 2
CLIENTS = 3
PATIENCE_S = 0.05  # after which a member gives up, so that the next coordinator does not repeat its transfers
PAUSE_S = 0.1


class Coordinators(Scenario):
    """Checks that no transfer takes effect after a later coordinator has read the owners."""

    fault_kinds = ("depose", "depose", "isolate", "hand-over", "kill")
    faults_s = 5.0
    calm_s = 2.0
    required = ("claims_applied",)
    checks = ("late-claim",)

    def __init__(self, context: RunContext, faults: Faults) -> None:
        super().__init__(context, faults)
        self._names = (f"group-{number}" for number in count())
        self._seen: set[tuple[CursorKey, int]] = set()  # the owner epochs that any replica has applied

    @override
    def start(self) -> None:
        self.cluster.on_apply.append(self._applied)
        for number in range(CLIENTS):
            self.spawn(f"member {number}", self._join)

    async def _join(self, machine: Machine) -> None:
        await until_done(partial(Topics(machine.shell).create, TOPIC, partitions=PARTITIONS, exist_ok=True))
        while self.context.producing or not self._seen:
            name = next(self._names)
            join = GroupHeartbeat(name, machine.name, 0, (TOPIC,), session_ms=1_000)
            home = kept_in(name, self.cluster.options.groups)
            with suppress(CorgiError, TimeoutError):
                async with asyncio.timeout(PATIENCE_S):
                    await ask_for(machine.shell, join, GroupHeartbeatReply, group=home, timeout_s=PATIENCE_S)
            self.context.history.other_operations += 1
            await asyncio.sleep(PAUSE_S * self.chance.random())

    def _applied(self, state: State, _slot: Slot, value: Buffer) -> None:
        for command in iter_commands(value):
            transfer = decode_owner(command.body) if command.kind == CommandKind.OWNER else None
            if transfer is not None and not _was_refused(state, command) and self._takes_effect(state, transfer):
                self.cluster.count("claims_applied")
                self._judge(state.group, transfer)

    def _takes_effect(self, state: State, transfer: Owner) -> bool:
        """Return whether the transfer has changed its cursor, and this is the first replica to apply it."""
        key = CursorKey(transfer.group, TopicId(transfer.topic), transfer.partition, transfer.slice)
        cursor = state.cursors.get(key)
        if (cursor.owner_epoch, cursor.member) != (transfer.owner_epoch, transfer.member):
            return False
        first = (key, transfer.owner_epoch) not in self._seen
        self._seen.add((key, transfer.owner_epoch))
        return first

    def _judge(self, group: GroupId, transfer: Owner) -> None:
        made_in = (0, 0) if transfer.term is None else (transfer.term.ballot, transfer.term.number)
        readers = [term.fence.term for term in self._terms_of(transfer.group) if group not in term.unseen]
        later = [term for term in readers if (term.ballot, term.number) > made_in]
        if self.tally.fails("late-claim", later):
            self.context.violate("late-claim", f"{transfer} took effect after {later[0]} had read the owners")

    def _terms_of(self, name: str) -> Iterator[Term]:
        """Yield the terms that have read the consumer group's owners, and no longer poll for changes."""
        home = kept_in(name, self.cluster.options.groups)
        for process in filter(None, map(self.cluster.process_of, self.cluster.members)):
            term = process.node.services.terms.current.get(home)
            if term is not None and term.begun:
                yield term


def _was_refused(state: State, command: Command) -> bool:
    """A refused transfer may share its value with an equal one from the next coordinator."""
    window = state.windows.get(origin_node(command.origin))
    outcome = None if window is None else window.outcomes.get(command.counter)
    return outcome is not None and outcome.error != 0
