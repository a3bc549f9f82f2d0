"""The focus on bugs: services raise exceptions while queues, consumer groups, transactions and spools are in use.

An exception is raised at the start of a hook or a request, or in the middle of an operation, where it leaves state half
changed. Now and then one is raised while a replica applies a command, which stops its Paxos group there.
Nothing may be lost or repeated beyond what the usual checks allow, and all work must finish.
"""

import sys
from collections.abc import Callable, Mapping
from typing import Any, ClassVar, override

from corgi.base.ids import GroupId
from corgi.broker.node.node import Node
from corgi.core.state.machine import Machine
from corgi.lab.sim.focus.scenario import Scenario
from corgi.lab.sim.injected import InjectedError

START_S = 1.0  # the cluster has started, and the topics exist
APART_S = 0.1  # the mean time between two injections
SKIPPED_MAX = 8  # calls before the one that raises
IN_HOOK_SHARE = 0.3
IN_APPLY_SHARE = 0.05
GROUP = GroupId(1)  # an exception in group 0 would stop the node
CALLS = ("submit", "count", "elapsed_ms")  # of ``ServiceHost``, in the middle of most operations
BACKOFFS_MAX = 3  # of one subject, so that a run ends soon after the faults


class Exceptions(Scenario):
    """The general workloads, with an exception about every APART_S."""

    workloads: ClassVar[Mapping[str, object]] = {
        "queues": True,
        "groups": True,
        "classic": True,
        "transactions": True,
        "available": True,
        "background": True,
    }
    fault_kinds = ("hand-over", "kill", "client-cut")
    paces_s = (1.5,)
    faults_s = 4.0
    settle_s = 10.0
    required = ("exceptions_injected",)
    checks = ("lost-write", "queue-lost", "queue-again", "torn-transaction")

    @override
    def start(self) -> None:
        self.world.at(START_S, self._inject)

    def _schedule(self) -> None:
        self.world.at(self.world.now + self.chance.expovariate(1 / APART_S), self._inject)

    def _inject(self) -> None:
        if self.faults.healed:
            return
        self._schedule()
        process = self.cluster.process_of(self.chance.choice(self.cluster.members))
        if process is None:
            return
        node = process.node
        if self.chance.random() < IN_APPLY_SHARE:
            self._trap_command(node)
        elif self.chance.random() < IN_HOOK_SHARE:
            hooks = [hook for hooks in node.requests.hooks.values() for hook in hooks]
            hooks += [hook for by_rank in node.requests.agenda.hooks.values() for hook in by_rank.values()]
            hook = self.chance.choice([*hooks, *node.maintenance.periodic, *node.requests.handlers.values()])
            self._trap(node, hook, "call", skipped=0)
        else:
            self._trap(node, node, self.chance.choice(CALLS), skipped=self.chance.randrange(SKIPPED_MAX))

    def _trap(self, node: Node, holder: object, name: str, *, skipped: int) -> None:
        """Make one later call of ``holder.name`` raise. Calls from outside all scopes would stop the node."""
        original: Callable[..., Any] = getattr(holder, name)
        if hasattr(original, "is_trap"):
            return
        left = skipped

        def trap(*arguments: Any, **named: Any) -> Any:
            nonlocal left
            if self._may_raise(node) and sys.exception() is None:  # not while another is being reported
                left -= 1
                if left == -1:
                    setattr(holder, name, original)
                    self.cluster.count("exceptions_injected")
                    raise InjectedError(name)
            return original(*arguments, **named)

        vars(trap)["is_trap"] = True
        setattr(holder, name, trap)

    def _trap_command(self, node: Node) -> None:
        """Make the next command raise after it has changed the state, unless another replica has stopped."""
        machine = node.groups[GROUP].machine

        def trap(*arguments: Any) -> Any:
            del vars(machine)["_command"]
            outcome = Machine._command(machine, *arguments)
            processes = filter(None, map(self.cluster.process_of, self.cluster.members))
            if self.faults.healed or any(process.node.groups[GROUP].stopped_at for process in processes):
                return outcome
            self.cluster.count("groups_stopped")
            raise InjectedError("apply")

        if len(self.cluster.members) > 1:
            vars(machine)["_command"] = trap

    def _may_raise(self, node: Node) -> bool:
        scope, _ = node.scopes.current
        if scope is None or self.faults.healed:
            return False
        failures = node.scopes.failures.get(scope.subject)
        return failures is None or failures.count < BACKOFFS_MAX
