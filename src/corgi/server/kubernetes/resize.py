"""The two steps around a change of the number of pods. Both can be repeated and interrupted.

1. Before the StatefulSet changes, the nodes of the surplus pods are drained. They stay members, so that a rollback only
   needs to cancel the drain.
2. Kubernetes deletes and creates pods. New pods join automatically (``pod_node``).
3. Afterwards the drained nodes are removed.

Nodes that do not run in the pods are left alone.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable, Sequence

from corgi.base.errors import CorgiError
from corgi.client.admin.nodes import ClusterNode
from corgi.client.corgi import Corgi
from corgi.server.kubernetes.members import Connect, ask_any, poll_delays
from corgi.server.kubernetes.pods import NO_SUCH_NAME, PODS_MAX, Pods

Step = Callable[[Corgi], Awaitable[str]]  # makes one attempt, and returns the reason to wait, or ""


class Resize:
    """Brings a cluster to the size of ``pods``. ``report`` receives lines of progress."""

    def __init__(self, pods: Pods, connect: Connect, timeout_s: float, report: Callable[[str], None]) -> None:
        self._pods = pods
        self._connect = connect
        self._timeout_s = timeout_s
        self._say = report

    async def prepare(self, *, has_certificate: bool = False, is_rolling: bool = False) -> None:
        """Return once the surplus pods can be deleted. Raises CorgiError "timeout", or the cluster's refusal.

        If no surplus pod exists, the cluster need not answer. An upgrade must be able to repair a broken cluster.
        But if it answers, it must accept the administrator's certificate, or the pods' commands would be locked out.
        If the pods restart one at a time (``is_rolling``), it must also run a release that this one can link to.
        """
        try:
            if not await self._run(self._prepare):
                return
        except CorgiError as error:
            if is_rolling and error.code == "unsupported-version":
                what = f"a restarted pod could not link to the others: {error.message}"
                hint = "upgrade to 0.11.0 first, or delete the StatefulSet, which keeps the volumes, and upgrade again"
                raise CorgiError(error.code, what, hint=hint) from None
            is_refused = has_certificate and error.code == "authentication-failed"
            if not is_refused and not await self._has_surplus_pods():
                self._say(f"no pod will be deleted, so the upgrade continues without the cluster: {error.message}")
                return
        await self._repeat(self._prepare)

    async def finish(self) -> None:
        """Remove the nodes of the deleted pods, and wait for the new pods to join. Raises like ``prepare``."""
        await self._repeat(self._remove)
        await self._repeat(self._await_joins)

    async def _prepare(self, mq: Corgi) -> str:
        nodes = await mq.nodes.list()
        addresses = [one.peer_address for one in nodes]
        for one in nodes:
            replaced = addresses.count(one.peer_address) > 1
            if one.leaving and not replaced and self._pod_of(one) in self._pods.numbers:
                await mq.nodes.drain(one.node, cancel=True)
                self._say(f"cancelled the drain of {self._describe(one)}")
        return await self._drain(mq, self._surplus(nodes))

    async def _remove(self, mq: Corgi) -> str:
        surplus = self._surplus(await mq.nodes.list())
        if waiting := await self._drain(mq, surplus):
            return waiting
        for one in surplus:
            await mq.nodes.remove(one.node)
            self._say(f"removed {self._describe(one)}")
        return ""

    async def _await_joins(self, mq: Corgi) -> str:
        present = {self._pod_of(one) for one in await mq.nodes.list()}
        missing = [self._pods.name(number) for number in self._pods.numbers if number not in present]
        return f"pod {missing[0]} has not joined yet" if missing else ""

    async def _drain(self, mq: Corgi, surplus: Sequence[ClusterNode]) -> str:
        if not surplus:
            return ""
        plan = await mq.nodes.plan()
        if self._pods.count < (wanted := max(group.replicas for group in plan.groups)):
            self._say(f"warning: data with {wanted} replicas will have only {self._pods.count}")
        starting = [one for one in surplus if not one.leaving]
        for one in starting:
            await mq.nodes.drain(one.node, force=True)
        if busy := [one for one in surplus if one.groups or one.coming or one in starting]:
            paused = ", and moves are paused: corgi cluster resume" if plan.paused else ""
            return f"{self._describe(busy[0])} still hosts {busy[0].groups} Paxos groups{paused}"
        for one in surplus:
            if one.connected and await self._is_spooling(one):
                return f"{self._describe(one)} has spooled messages"
        return ""

    async def _is_spooling(self, node: ClusterNode) -> bool:
        """Ask the pod itself, because the address that it advertises may be reachable only from outside."""
        async with self._connect(node.peer_address) as mq:
            return any(reply.counters.get("spool_bytes") for reply in await mq.status() if reply.node == node.node)

    async def _repeat(self, step: Step) -> None:
        loop = asyncio.get_running_loop()
        deadline, delays = loop.time() + self._timeout_s, poll_delays()
        while True:
            try:
                waiting = await self._run(step)
            except CorgiError as error:
                if error.code == "authentication-failed":
                    hint = "the chart's admin.secretName must hold the certificate of an existing administrator"
                    raise CorgiError(error.code, error.message, hint=hint) from None
                if not error.retryable:
                    raise
                waiting = error.message
            if not waiting:
                return
            if loop.time() >= deadline:
                hint = "see corgi node list and corgi cluster plan, then repeat the upgrade"
                raise CorgiError(
                    "timeout", f"the change to {self._pods.count} nodes is unfinished: {waiting}", hint=hint
                )
            self._say(f"waiting: {waiting}")
            await asyncio.sleep(next(delays))

    async def _run(self, step: Step) -> str:
        return await ask_any(self._connect, map(self._pods.address, self._pods.numbers), step)

    async def _has_surplus_pods(self) -> bool:
        """Return whether a pod beyond the new size has an address. A failing name server counts as a yes."""
        for number in range(self._pods.count + 1, PODS_MAX + 1):
            try:
                await asyncio.to_thread(socket.getaddrinfo, self._pods.host(number), None)
            except socket.gaierror as error:
                if error.errno in NO_SUCH_NAME:
                    continue
            return True
        return False

    def _surplus(self, nodes: Sequence[ClusterNode]) -> list[ClusterNode]:
        return [one for one in nodes if self._pod_of(one) > self._pods.count]

    def _pod_of(self, node: ClusterNode) -> int:
        return self._pods.number_of(node.peer_address)

    def _describe(self, node: ClusterNode) -> str:
        return f"node {node.node} in pod {self._pods.name(self._pod_of(node))}"
