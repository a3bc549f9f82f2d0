"""The node of one pod: it continues, founds a cluster with all other pods, or joins theirs.

A pod without a history starts as a founder, which waits for every other pod to be empty too (ADR 32). Meanwhile it
asks the other pods for their cluster. If there is one, the pod invites itself and joins. It replaces the node that has
its address, since that node's volume is evidently lost.

Invariants: a cluster is founded only by all pods together. A node's data is deleted only after its own incarnation of
the cluster has confirmed its removal.
"""

import asyncio
from typing import NamedTuple

from corgi.base.cluster.incarnation import Incarnation, same_history
from corgi.base.errors import CorgiError
from corgi.client.corgi import Corgi
from corgi.server import logs
from corgi.server.assemble import Mode
from corgi.server.joining import join
from corgi.server.kubernetes.members import Connect, ask_any, poll_delays
from corgi.server.kubernetes.pods import PodConfig
from corgi.server.kubernetes.volume import adopt_spool, discard_node
from corgi.server.run import Ready, run_node
from corgi.server.runtime.folder import read_identity
from corgi.server.signals import daemon_signals

FOUNDING_S = 2.0  # a founder learns of the founding well within this time, and then need not join
TOKEN_S = 600.0


class Admission(NamedTuple):
    """A join token, and the addresses of the members to present it to."""

    token: str
    seeds: str


@daemon_signals()
def run_pod(pod: PodConfig, connect: Connect | None, *, software: str, on_ready: Ready | None = None) -> None:
    """Run the pod's node until it is stopped or removed. Without ``connect``, it cannot join.

    A removed node's pod ends instead of joining again, so that it restarts with the current size of the cluster.
    Raises the errors of ``run_node`` and ``join``.
    """
    while True:
        config = pod.current()
        if pod.has_history:
            adopt_spool(pod.data)
        supervisor = PodSupervisor(pod, connect) if connect is not None else None
        run_node(config, Mode.IF_EMPTY, software=software, on_ready=on_ready, supervisor=supervisor)
        if supervisor is None or not supervisor.follow_up():
            return


class PodSupervisor:
    """Decides what becomes of one run of a pod's node. Implements ``run.Supervisor``."""

    def __init__(self, pod: PodConfig, connect: Connect) -> None:
        self._pod = pod
        self._connect = connect
        self._others = [pod.pods.address(number) for number in pod.pods.numbers if number != pod.number]
        self._admission: Admission | None = None
        self._removed = False

    async def watch(self) -> None:
        """Return once the pod can join a cluster. Never return for a pod that has a history."""
        await asyncio.sleep(FOUNDING_S)
        reported, delays = "", poll_delays()
        while not self._pod.has_history:
            try:
                self._admission = await ask_any(self._connect, self._others, self._invite)
            except CorgiError as error:
                if error.message != reported:
                    logs.warning("cannot-join-yet", code=error.code, message=error.message)
                reported = error.message
                await asyncio.sleep(next(delays))
            if self._admission is not None:
                return
        await asyncio.Event().wait()

    def may_rejoin(self, incarnation: Incarnation) -> bool:
        """Allow a pod to rejoin under its number only if that is certainly its node id."""
        return self._pod.has_history or incarnation.founders == tuple(self._pod.pods.numbers)

    def removed(self) -> bool:
        """Ignore the report if the pod has no history: it is about an earlier node whose id is this pod's number."""
        self._removed = self._pod.has_history
        return self._removed

    def follow_up(self) -> bool:
        """Join, or delete a removed node, after the node has stopped. Return whether to run a node again."""
        pod = self._pod
        if self._removed:
            asyncio.run(ask_any(self._connect, self._others, self._confirm_removal))
            discard_node(pod.data)
            logs.info("volume-emptied", message="the removed node's data was deleted")
        elif self._admission is not None and not pod.has_history:
            discard_node(pod.data)
            token, seeds = self._admission
            node = join(pod.joining(), seeds, token, advertise=pod.pods.address(pod.number))
            logs.info("joined", node=node, pod=pod.pods.name(pod.number))
        return self._admission is not None and not self._removed

    async def _invite(self, mq: Corgi) -> Admission | None:
        """Create the pod's join token. Pods join in the order of their numbers, so that node ids follow that order."""
        self._check_cluster(mq)
        pods, own = self._pod.pods, self._pod.number
        nodes = await mq.nodes.list()
        if self._pod.has_history:
            return None  # the request waited for a founding in which this pod took part
        ids = {pods.number_of(one.peer_address): one.node for one in sorted(nodes, key=lambda one: one.node)}
        if own in ids:
            token = await mq.nodes.replace(ids[own], valid=TOKEN_S)
        elif own == 1 or own - 1 in ids:
            token = await mq.nodes.invite(valid=TOKEN_S)
        else:
            raise CorgiError("unsettled", f"pod {pods.name(own - 1)} must join first")
        seeds = [one.peer_address for one in nodes if one.peer_address != pods.address(own)]
        return Admission(token, ",".join(seeds))

    async def _confirm_removal(self, mq: Corgi) -> None:
        self._check_cluster(mq)
        identity = read_identity(self._pod.data)
        members = {one.node for one in await mq.nodes.list()}
        incarnation = identity.founding.incarnation or Incarnation()
        if identity.node in members or not same_history(incarnation.id, mq.incarnation):
            what = f"the other pods refuse node {identity.node}, but its own cluster has not confirmed its removal"
            hint = "keep a copy of this pod's volume if you need its data, then delete the volume"
            raise CorgiError("wrong-cluster", what, hint=hint)

    def _check_cluster(self, mq: Corgi) -> None:
        if mq.cluster != self._pod.cluster_id:
            what = f"the other pods belong to cluster {mq.cluster}, not to {self._pod.cluster_id}"
            raise CorgiError("wrong-cluster", what, hint="check the chart's clusterId")
