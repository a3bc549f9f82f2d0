"""Holding commands back from a Paxos group that has not reached ``levels.SERVED``.

Every log begins at the first feature level, and the data of an earlier release is at that release's level. Services
know only the rules from SERVED on. So a group that is new, restored, emptied or upgraded first rises through its log
(``membership/feature_levels``), which usually takes a round. Other commands wait here meanwhile.

Invariant: this node sends a Paxos group only elections, barriers and levels until it knows that the group has risen.
"""

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from corgi.base import errors
from corgi.base.cluster.command import CommandKind
from corgi.base.ids import GroupId
from corgi.broker.paxos_groups.context import NodeContext
from corgi.broker.paxos_groups.group import Group
from corgi.broker.service.fence import Fence, Unfenced
from corgi.core.state.outcomes import Outcome

ADMITTED = (CommandKind.BARRIER, CommandKind.FEATURE_LEVEL)
PATIENCE_S = 1.0  # a group that needs longer lacks a member or a majority
WAITING_MAX = 1000  # for each Paxos group


class Waiting(NamedTuple):
    """A command. ``submit`` queues it, and ``done`` receives a refusal. Both run in the scope of its caller."""

    until: float
    submit: Callable[[], None]
    done: Callable[[Outcome], None]


class Gate:
    """``waiting`` has the commands of each Paxos group, in order."""

    def __init__(self, ctx: NodeContext) -> None:
        self._ctx = ctx
        self.waiting: dict[GroupId, deque[Waiting]] = {}

    def holds(self, group: Group, kind: CommandKind) -> bool:
        """Return whether a command must wait. It also waits behind earlier ones, which it may not overtake."""
        return (group.is_gated or group.id in self.waiting) and kind not in ADMITTED

    def hold(
        self, group: Group, submit: Callable[..., None], done: Callable[[Outcome], None], timeout_s: float, fence: Fence
    ) -> None:
        """Let a command wait. It keeps its deadline and its leader's ballot."""
        clock, bind = self._ctx.clock, self._ctx.scopes.bind
        deadline, fixed_fence = clock.now() + timeout_s, group.replica.ballot if fence is None else fence
        again = bind(lambda: submit(timeout_s=deadline - clock.now(), fence=fixed_fence))
        command = Waiting(min(deadline, clock.now() + PATIENCE_S), again, bind(done))
        if type(fence) is not Unfenced and not group.replica.leading:
            self._refuse(command, errors.NOT_LEADER)
        elif len(self.waiting.get(group.id, ())) >= WAITING_MAX:
            self._refuse(command, errors.OVERLOADED)
        else:
            self.waiting.setdefault(group.id, deque()).append(command)

    def _refuse(self, command: Waiting, error: int) -> None:
        self._ctx.later(lambda: command.done(Outcome(self._ctx.origin, 0, error, (), -1)))

    def advance(self) -> None:
        """Submit the commands of the groups that have risen, and refuse those that have waited too long."""
        now = self._ctx.clock.now()
        for number, queue in list(self.waiting.items()):
            if not self._ctx.groups[number].is_gated:
                for command in self.waiting.pop(number):
                    command.submit()
                continue
            while queue and queue[0].until <= now:
                self._refuse(queue.popleft(), errors.NO_QUORUM)
            if not queue:
                del self.waiting[number]
