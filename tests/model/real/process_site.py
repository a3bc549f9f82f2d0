"""The base of the sites with node processes. It uses the asyncio client, which each driver replaces in part."""

import asyncio
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path
from types import MappingProxyType

import corgi
from model.jobs.consuming import StartWorker
from model.real import real_time
from model.real.processes import Processes
from model.site import Site
from model.steps import MOVES, Fault
from waiting import PATIENCE_S

TIMEOUTS = {"publish_timeout": PATIENCE_S, "request_timeout": PATIENCE_S, "connect_timeout": PATIENCE_S}
THREADS_MAX = 1_000  # each caller that waits for a result needs one


class ProcessSite(Site):
    """``traffic`` counts the jobs that were "published", "delivered" and "settled" through the site's protocol."""

    faults = ("kill", "kill", "kill all", "restart", "restart", *MOVES)
    patience_s = PATIENCE_S
    worker_options = MappingProxyType({"session_timeout": "25s"})  # the manual advises less than 30 s
    missing_features = frozenset({"small_limits", "chunks", "objects", "expiry", "defaults"})
    has_gateway = False
    has_threads = False

    def __init__(self, program):
        super().__init__(replace(program, features=program.features - self.missing_features))
        self.traffic = Counter()

    def supports(self, step):
        match step:
            case Fault():
                return step.kind in self.faults
            case StartWorker(kind="threads"):  # their verdicts block, and must not come from the client's event loop
                return self.has_threads
        return real_time.is_timeless(step)

    def allows(self, step, state):
        if isinstance(step, Fault) and step.kind in MOVES:
            return real_time.survives_move(step.kind, state)
        return real_time.is_predictable(step, state)

    def run(self, main):
        nodes = 3 if "three_nodes" in self.program.features else 1
        with (
            tempfile.TemporaryDirectory() as folder,
            Processes(Path(folder), nodes=nodes, has_gateway=self.has_gateway) as self.processes,
        ):
            self.processes.start()
            asyncio.run(self._serve(main))

    def now(self):
        return time.time()

    async def connect(self):
        return await corgi.connect(self.processes.cluster.native, **TIMEOUTS)

    def kill(self, client):
        raise NotImplementedError("the effects of a client's death depend on timeouts")

    def block_on(self, coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop).result()

    async def strike(self, kind, node):
        nodes = self.processes.cluster.nodes
        inject = getattr(self.processes, kind.replace(" ", "_"))
        await asyncio.to_thread(inject, nodes[(node - 1) % len(nodes)])
        if kind in MOVES:
            await self.prepare()

    async def prepare(self):
        """Set up the protocol for a new cluster. Whatever enters ``resources`` is closed after the program."""

    async def _serve(self, main):
        self.loop = asyncio.get_running_loop()
        self.loop.set_default_executor(ThreadPoolExecutor(THREADS_MAX))
        async with AsyncExitStack() as self.resources:
            await self.prepare()
            await main()


class Overlay:
    """A part of the asyncio client. A subclass defines the calls that its protocol can express."""

    def __init__(self, site, sdk):
        self.site = site
        self.sdk = sdk

    def __getattr__(self, name):
        return getattr(self.sdk, name)


class LeaseOverlay(Overlay):
    """``mq.leases``. A subclass defines ``receive``, and ``give`` for one verdict, which raises its error."""

    async def settle(self, topic, verdicts):
        for verdict in verdicts:
            await self.give(topic, verdict)
        return [None] * len(verdicts)

    async def extend(self, topic, receipt, lease):
        await self.give(topic, corgi.Verdict(receipt, "extend", lease))
