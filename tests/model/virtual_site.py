"""Simulated nodes in virtual time, and their faults. The SDK runs with its default options."""

import asyncio
import sys
from contextlib import asynccontextmanager
from functools import partial
from random import Random

import pytest

import corgi
from corgi.base.jobs.job_results import Ending
from corgi.broker.trace.submitted_jobs import JobHistory
from corgi.client.consume.handlers import threads
from corgi.lab.sim import limits
from corgi.lab.sim.deposing import Deposing
from corgi.lab.sim.step_limit import EndlessStep, limiting_steps
from model.leaks import LeakCheck
from model.site import Site
from model.states import Mismatch
from model.steps import OUTAGE_S
from virtual_cluster import VirtualCluster

# The manual describes what happens beyond these limits, so shrinking them would change the rules.
VISIBLE_LIMITS = ("OUT_BYTES_MAX", "TRIES_MAX", "READY_QUEUES_MAX")
FURTHER_LIMITS = {("client.consume.handlers.batch_callbacks", "CONCURRENCY"): 1}
CHUNKS = {"chunking_bytes": 4_000, "chunking_batches_min": 2}
OBJECTS = {"object_bytes": 4_000}
DOWN_S = 0.3
FAULT_S = 1.2
RECOVERY_S = 1.3
RECONNECT_S = 2.0  # further recovery after an outage, because clients dial with a backoff
NOISE = "noise"


class VirtualSite(Site):
    faults = (
        "kill", "kill", "power", "snapshot", "snapshot", "hand over", "isolate", "disconnect", "overload", "full disk",
        "lasting full disk",
    )  # fmt: skip
    outages = ("long crash", "lost majority", "long partition", "caller offline", "caller unheard")

    def run(self, main):
        has = self.program.features.__contains__
        options = {"nodes": 3 if has("three_nodes") else 1, "groups": 2}
        if has("chunks"):
            options |= CHUNKS
        if has("objects"):
            options |= OBJECTS
        chosen = limits.choose(Random(self.program.seed), has("small_limits"))
        invisible = {limit: value for limit, value in chosen.items() if limit[1] not in VISIBLE_LIMITS}
        if has("small_limits"):
            invisible |= FURTHER_LIMITS
        with limits.shrunk(invisible), pytest.MonkeyPatch.context() as patch:
            patch.setattr(threads, "ThreadPoolExecutor", _VirtualThreads)
            patch.setattr(threads.HandlerThreads, "_run_next", _start_next_job)
            patch.setattr(threads.HandlerThreads, "_rest", lambda _: False)
            patch.setattr(JobHistory, "endings", _without_history)
            self.cluster = VirtualCluster(self.program.seed, **options)
            self.nodes = self.cluster.nodes
            self.nodes.log_starts._asked = _EveryTrim()
            self._run_limited(main)

    def _run_limited(self, main):
        endless_steps = []

        def report(stack):
            endless_steps.append(stack)
            self.cluster.world.halt()  # a client's event loop may swallow the interruption

        try:
            with limiting_steps(self.cluster.world, report), self.cluster.running():
                self.cluster.run(main())
        except (EndlessStep, pytest.fail.Exception) as failure:
            if endless_steps:
                raise Mismatch("a step never ends", endless_steps[0]) from None
            raise Mismatch("the simulator reports a violation or a hang", failure) from None

    def now(self):
        return self.cluster.wall()

    async def connect(self):
        return await corgi.connect(self.cluster.servers)

    def stops_service(self, kind):
        return kind in ("long crash", "lost majority")

    def leak_check(self, client):
        return LeakCheck(self.cluster, client)

    def supports(self, step):
        return getattr(step, "kind", "") != "long partition" or len(self.nodes.members) > 1

    def leader_epochs(self):
        epochs = sorted((group.id, group.machine.epoch) for one in self._processes() for group in one.node.groups)
        return {group: epoch for group, epoch in epochs if epoch > 0}

    def kill(self, client):
        client._shell.kill()

    def block_on(self, coroutine):
        return asyncio.ensure_future(coroutine)

    async def strike(self, kind, node):
        members = self.nodes.members
        inject = getattr(self, "_" + kind.replace(" ", "_"))
        await inject(members[(node - 1) % len(members)])
        await asyncio.sleep(RECOVERY_S + RECONNECT_S * (kind in self.outages))

    async def cut_off(self, client, seconds, *, silently):
        """Take a client off the network. Its connections either break at once, or carry nothing."""
        shell = client._shell
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(shell, "_network", _NoNetwork())
            for wire in (shell.uplink, shell.downlink):
                patch.setattr(wire, "send", lambda data, receive: None)
            if not silently:
                _break_connections(shell)
            await asyncio.sleep(seconds)
            _break_connections(shell)

    @asynccontextmanager
    async def lasting(self, kind):
        self._set_disks_full(True)
        try:
            yield
        finally:
            self._set_disks_full(False)

    async def _kill(self, node, *, power=False, down_s=DOWN_S):
        self.cluster.world.after(0, partial(self.nodes.kill, node, power=power))
        self.cluster.world.after(down_s, self.nodes.start, node)
        await asyncio.sleep(max(FAULT_S, down_s))

    async def _long_crash(self, _):
        await asyncio.gather(*[self._kill(node, power=True, down_s=OUTAGE_S) for node in self.nodes.members])

    async def _lost_majority(self, survivor):
        """Leave one node of three, which still answers. A single node crashes."""
        others = [node for node in self.nodes.members if node != survivor] or [survivor]
        await asyncio.gather(*[self._kill(node, down_s=OUTAGE_S) for node in others])

    async def _long_partition(self, node):
        """Separate a node from the others, but not from the clients."""
        for other in set(self.nodes.members) - {node}:
            self.nodes.network.block(node, other)
            self.nodes.network.block(other, node)
        await asyncio.sleep(OUTAGE_S)
        self.cluster.heal()

    async def _caller_offline(self, _):
        await self.cut_off(self.caller, OUTAGE_S, silently=False)

    async def _caller_unheard(self, _):
        await self.cut_off(self.caller, OUTAGE_S, silently=True)

    async def _power(self, _):
        await asyncio.gather(*[self._kill(node, power=True) for node in self.nodes.members])

    async def _snapshot(self, node):
        """Restart every node from new snapshots."""
        for process in self._processes():
            for group in process.node.groups:
                process.call(process.node.storage.snapshots.demand, group.id)
        await asyncio.sleep(FAULT_S)
        await self._power(node)

    async def _hand_over(self, node):
        Deposing(self.nodes, self.cluster._connections, Random(node), None).hand_over()

    async def _isolate(self, node):
        self.cluster.cut_off(node)
        await asyncio.sleep(FAULT_S)
        self.cluster.heal()

    async def _disconnect(self, node):
        self.cluster._connections.cut(node)

    async def _overload(self, _):
        """Publish a burst to another topic while the disks are slow."""
        disks = [computer.disk for computer in self.nodes.computers.values()]
        for disk in disks:
            disk.bytes_per_s = 200_000
        async with corgi.connect(self.cluster.servers) as mq:
            await mq.topics.create(NOISE, partitions=2)
            values = [Random(number).randbytes(20_000) for number in range(10)]
            (await mq.publish_many(NOISE, values)).raise_first()
            await mq.topics.delete(NOISE)
        for disk in disks:
            disk.bytes_per_s = float("inf")

    async def _full_disk(self, _):
        async with self.lasting("lasting full disk"):
            await asyncio.sleep(FAULT_S)

    def _set_disks_full(self, full):
        for process in self._processes():
            process.computer.disk.full = full
            process.wal._report_full(full)

    def _processes(self):
        return [self.nodes.process_of(node) for node in self.nodes.up()]


async def _without_history(_history, _group, _log, _consumers, jobs):
    """Answer as if all traces were gone, on which no job's state may depend."""
    return dict.fromkeys(jobs, Ending("result_expired", is_recorded=False, is_certain=False))


def _break_connections(shell):
    for transport in shell.transports:
        if transport.session.open:
            transport.abort()


class _NoNetwork:
    def connect(self, node, listener):
        return None


class _VirtualThreads:
    """An executor that calls at once, for ``_start_next_job``."""

    def __init__(self, *arguments, **options):
        pass

    def submit(self, function, *arguments):
        function(*arguments)

    def shutdown(self, **options):
        pass


def _start_next_job(pool):
    """Start a handler that returns a task instead of blocking. Like a thread, it cannot be cancelled."""

    def finish(task):
        job.is_done = True
        if not task.cancelled():
            job.error = task.exception()
            job.result = None if job.error else task.result()
        pool._finished.append(job)
        pool._report()

    if not pool._waiting:
        return False
    job = pool._waiting.popleft()
    job.context.run(job.handler, *job.arguments).add_done_callback(finish)
    return True


class _EveryTrim(dict):
    """Tells the simulator that every trim was requested. The model itself notices a message that is deleted wrongly."""

    def get(self, partition, default=None):
        return sys.maxsize
