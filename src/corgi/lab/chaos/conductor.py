"""The phases of a chaos run: start the cluster and clients, inject faults, heal, drain, and check.

The checks read the history back from its file, so ``corgi check`` gives the same verdicts later.
"""

import asyncio
import contextlib
import random
import shutil
import ssl
import time
from collections.abc import AsyncGenerator, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, NamedTuple

from corgi.base.cluster.replica_sets import REPLICAS_MAX
from corgi.base.errors import CorgiError
from corgi.base.limits import FOUNDERS_MAX
from corgi.client.corgi import Corgi, connect
from corgi.lab.chaos import queue_clients
from corgi.lab.chaos.client_processes import AVAILABLE, TOPIC, ClientProcesses, Load
from corgi.lab.chaos.cluster import ChaosCluster
from corgi.lab.chaos.drain import drain
from corgi.lab.chaos.faults import KINDS, PAUSE_MAX_S, Kind, Victim
from corgi.lab.chaos.generated_cluster import GeneratedCluster
from corgi.lab.chaos.health import Healed, busiest, wait_healthy
from corgi.lab.chaos.lasting_kinds import BULK, BULK_PARTITIONS, LASTING_KINDS
from corgi.lab.chaos.logs import leaderships
from corgi.lab.chaos.namespaces import Namespaces
from corgi.lab.chaos.recorder import Recorder
from corgi.lab.chaos.schedule import Turn, turns
from corgi.lab.chaos.traces import missing_in_traces
from corgi.lab.chaos.work import name_of
from corgi.lab.chaos.workers import FAR, OUT
from corgi.lab.history.lines import DrainLine, FaultLine, HealedLine, LeaderLine, UnfinishedLine
from corgi.lab.history.loading import read_history, without_collector
from corgi.lab.history.model import History, Limits
from corgi.lab.history.verdicts import Verdict, verify
from corgi.server.local import LocalOptions
from corgi.server.local_node import LocalNode

WARM_S = 1.0
AFTER_S = 2.0  # the load continues this long after the last fault
HISTORY = "history.jsonl"
SECONDS_MAX = 86_400.0
ALL_KINDS = KINDS | LASTING_KINDS
NEEDS_NAMES = "unresolved-name"


@dataclass(frozen=True, slots=True)
class ChaosOptions:
    """Options of a run. ``rate`` is the total of publishes per second to each partition. ``folder`` must be empty."""

    folder: Path
    seed: int
    seconds: float = 60.0
    nodes: int = 3
    faults: tuple[str, ...] = tuple(KINDS)
    partitions: int = 8
    producers: int = 2
    rate: float = 50.0
    size: int = 500
    suspicion_ms: int = 150
    write_gap_ms: int | None = None
    patience_s: float = 30.0  # for operations to end after the faults have healed
    program: str = "corgi.lab.chaos.node_process"  # the module that runs a node
    network: Namespaces | None = None  # from ``namespaces.made``; None selects proxies
    network_reason: str = ""  # why proxies are used although they were not requested
    generated: bool = False  # run the files of corgi cluster init; needs ``network``

    def check(self) -> None:
        """Raises CorgiError "invalid-argument"."""
        ranges = (
            ("seconds", self.seconds, 1, SECONDS_MAX),
            ("nodes", self.nodes, 1, FOUNDERS_MAX),
            ("partitions", self.partitions, 1, 100),
            ("producers", self.producers, 1, 16),
            ("rate", self.rate, 1, 1_000),
            ("size", self.size, 1, 1 << 20),
        )
        for name, value, least, most in ranges:
            if not least <= value <= most:
                raise CorgiError("invalid-argument", f"{name} = {value:g}: expected {least:g} to {most:g}")
        for fault in self.faults:
            if fault not in ALL_KINDS:
                hint = "choose from " + ", ".join(ALL_KINDS)
                raise CorgiError("invalid-argument", f"{fault!r} is not a kind of fault", hint=hint)
        if self.folder.exists() and (not self.folder.is_dir() or any(self.folder.iterdir())):
            raise CorgiError(
                "invalid-argument", f"{self.folder} is not an empty folder", hint="choose another folder with --dir"
            )

    def check_faults(self) -> None:
        """Raise CorgiError "invalid-argument" if the network cannot inject one of the requested faults."""
        for fault in self.faults:
            if ALL_KINDS[fault].needs_packets and self.network is None:
                hint = "it needs Linux and root: --network namespaces"
                raise CorgiError("invalid-argument", f"{fault}: proxies cannot lose packets", hint=hint)

    @property
    def network_kind(self) -> Literal["namespaces", "proxies"]:
        return "proxies" if self.network is None else "namespaces"

    @property
    def network_words(self) -> str:
        words = "through proxies" if self.network is None else "in network namespaces"
        return f"{words} ({self.network_reason})" if self.network_reason else words

    @property
    def kinds(self) -> list[Kind]:
        """The faults that apply to this cluster size. A single node has no peer links and no replica of a lost disk."""
        kinds = [ALL_KINDS[name] for name in self.faults]
        if self.nodes == 1:
            kinds = [
                k
                for k in kinds
                if k.name in ("kill", "kill-worker", "kill-all", "pause", "restart", "hide", "torn-tail")
            ]
        elif self.nodes == 2:
            kinds = [k for k in kinds if k.part != "disk" or k.name == "torn-tail"]
        if self.nodes < 3:  # no majority could do without the node
            kinds = [k for k in kinds if k.part != "lasting"]
        if self.generated:  # its files have addresses instead of names
            kinds = [k for k in kinds if k.name != NEEDS_NAMES]
        if not 2 < self.nodes < REPLICAS_MAX:  # in a larger cluster, not every node would get its replicas back
            kinds = [k for k in kinds if k.part != "replicas"]
        return [kind for kind in kinds if self.network is not None or not kind.needs_packets]


class Rejoin(NamedTuple):
    """The recovery of a node that a fault restarted.

    ``healed`` is when the fault ended (monotonic seconds). ``voting_s`` and ``whole_s`` are the times from then until
    the node voted, and until it held all data. ``received_bytes`` counts the data that it fetched from other nodes.
    """

    kind: str
    node: int
    healed: float
    voting_s: float
    whole_s: float
    received_bytes: int


@dataclass(frozen=True, slots=True)
class Run:
    """The result of a run."""

    options: ChaosOptions
    history: History
    verdicts: list[Verdict]
    began: float
    ended: float
    interrupted: bool
    rejoins: list[Rejoin]

    @property
    def ok(self) -> bool:
        return all(verdict.good for verdict in self.verdicts)


Report = Callable[[str], None]


async def run_chaos(options: ChaosOptions, report: Report = lambda _: None, stop: asyncio.Event | None = None) -> Run:
    """Perform a run. ``report`` receives progress messages. Setting ``stop`` skips ahead to healing and checking.

    All processes are stopped before this returns. Raises CorgiError if the run could not be performed.
    """
    options.check()
    if options.generated and options.network is None:
        what = f"--cluster-init needs network namespaces, but this run would go {options.network_words}"
        raise CorgiError("invalid-argument", what, hint="run it on Linux as root, with --network namespaces")
    options.folder.mkdir(parents=True, exist_ok=True)
    conductor = _Conductor(options, report, stop or asyncio.Event())
    try:
        return await conductor.run()
    finally:
        await conductor.close()


class _Conductor:
    def __init__(self, options: ChaosOptions, report: Report, stop: asyncio.Event) -> None:
        self._options = options
        self._report = report
        self._stop = stop
        local = LocalOptions(
            options.folder / "cluster",
            nodes=options.nodes,
            suspicion_ms=options.suspicion_ms,
            program=(options.program,),
        )
        self._cluster = (GeneratedCluster if options.generated else ChaosCluster)(local, options.network)
        self._cluster.uses_names = any(kind.name == NEEDS_NAMES for kind in options.kinds)
        load = Load(options.producers, options.partitions, options.rate, options.size, options.seed, options.patience_s)
        cluster = self._cluster
        self._clients = ClientProcesses(options.folder, load, lambda: cluster.native, cluster.client_namespace)
        self._faults: list[FaultLine] = []
        self._rejoins: list[Rejoin] = []
        self._unfinished: list[str] = []
        self._healed = 0.0

    async def run(self) -> Run:
        options = self._options
        nodes = "one node" if options.nodes == 1 else f"{options.nodes} nodes"
        nodes += " from corgi cluster init" if options.generated else ""
        self._report(f"seed {options.seed}: {nodes}, {len(options.kinds)} kinds of faults, {options.network_words}")
        await asyncio.to_thread(self._cluster.start)
        began = time.monotonic()
        async with connect(self._cluster.direct) as mq:
            await mq.topics.create(TOPIC, partitions=options.partitions)
            for topic in (OUT, FAR):
                await mq.topics.create(topic, partitions=options.partitions, colocate_with=TOPIC)
            queues = queue_clients.TOPIC
            await mq.topics.create(queues, partitions=options.partitions, queues=True)
            await mq.topics.create(queue_clients.MADE, partitions=options.partitions, colocate_with=queues)
            await mq.topics.create(AVAILABLE, partitions=1, availability="available")
            if any(kind.part == "lasting" for kind in options.kinds):
                await mq.topics.create(BULK, partitions=BULK_PARTITIONS)
            await self._clients.start()
            await self._sleep(WARM_S)
            await self._inject_faults(mq, time.monotonic() + options.seconds)
            await self._heal(mq)
            await self._sleep(AFTER_S)
            self._report("clients finish")
            self._unfinished += await self._clients.finish(mq)
            await asyncio.to_thread(self._cluster.return_spools)
            await self._wait_healthy(mq)
            chance = random.Random(f"traces of {options.seed}")
            self._unfinished += await missing_in_traces(mq, queues, queue_clients.GROUPS, chance, options.patience_s)
            path = options.folder / HISTORY
            with Recorder(path) as recorder:
                await self._write_history(mq, recorder)
        self._report("checking the history")
        limits = Limits(options.write_gap_ms / 1000 if options.write_gap_ms else None, options.patience_s)
        history, verdicts = await asyncio.to_thread(_verified, path, limits)
        return Run(options, history, verdicts, began, time.monotonic(), self._stop.is_set(), self._rejoins)

    async def close(self) -> None:
        await self._clients.close()
        await asyncio.to_thread(self._cluster.stop, grace_s=0.0)

    # faults

    async def _inject_faults(self, mq: Corgi, until: float) -> None:
        options = self._options
        if not options.kinds:
            await self._sleep(until - time.monotonic())
            return
        for number, turn in enumerate(turns(options.kinds, options.nodes, options.seed)):
            if self._stop.is_set() or time.monotonic() >= until:
                return
            chance = random.Random(f"turn {number} of {options.seed}")
            running = {node.node: node.pid for node in self._cluster.nodes}
            done: dict[int, str] = {}  # the last fault of each node
            async with asyncio.TaskGroup() as tasks:
                for at, kind in enumerate(turn.kinds):
                    node = await self._target(mq, turn, at)
                    healthy = lambda: self._wait_healthy(mq)  # noqa: E731 - a name for one line
                    victim = Victim(self._cluster, node, turn.hold_s[at], chance, healthy, self._clients.kill_worker)
                    tasks.create_task(self._inject(kind, victim, turn))
                    done[node] = kind.name
            restarted = {n: kind for n, kind in done.items() if self._cluster.node(n).pid != running[n]}
            await self._note_rejoins(mq, restarted)
            await self._sleep(turn.calm_s)

    async def _target(self, mq: Corgi, turn: Turn, at: int) -> int:
        wanted = turn.places[at] + 1
        if turn.aims[at] < turn.kinds[at].aims_at_leader:
            return await busiest(mq) or wanted
        return wanted

    async def _inject(self, kind: Kind, victim: Victim, turn: Turn) -> None:
        """Inject one fault. Two simultaneous faults may remove the majority, so they have no write gap limit."""
        began = time.monotonic()
        self._report(f"{kind.name}: node {victim.node}, {victim.hold_s:.1f} s")
        detail = await kind.act(victim)
        self._unfinished += victim.violations
        others = [other.name for other in turn.kinds if other is not kind]
        if others:
            detail += f"; together with {', '.join(others)}"
        alone = not others and kind.leaves_majority and self._options.nodes > 2
        target, ended = f"node {victim.node}", time.monotonic()
        limits = (PAUSE_MAX_S if alone else None, max(victim.skews_s, default=None))
        self._faults.append(FaultLine(kind.name, target, began, ended, detail.strip("; "), *limits))

    async def _heal(self, mq: Corgi) -> None:
        self._report("healing")
        self._cluster.network.heal()
        self._cluster.resume_all()
        for node in self._cluster.nodes:
            self._cluster.set_faults(node.node)
        down = [node for node in self._cluster.nodes if not node.pid]
        if down:
            await asyncio.to_thread(self._cluster.start_nodes, down)
        self._healed = time.monotonic()
        await self._wait_healthy(mq)

    async def _note_rejoins(self, mq: Corgi, restarted: dict[int, str]) -> None:
        """Wait until the cluster is healthy, and record the recovery of the ``restarted`` nodes (node -> fault)."""
        ended = time.monotonic()
        healed = await self._wait_healthy(mq)
        if healed is None:
            return
        for node, kind in restarted.items():
            received = healed.received_bytes(node)
            self._rejoins.append(Rejoin(kind, node, ended, healed.voting_s, healed.whole_s, received))

    async def _wait_healthy(self, mq: Corgi) -> Healed | None:
        """Wait for a healthy cluster. If it does not recover, record that and return None.

        Raises CorgiError if a node cannot be started.
        """
        for node, code in self._cluster.ended():
            self._unfinished.append(f"node {node.node} exited unexpectedly with {code}; see {node.log}")
            await asyncio.to_thread(self._cluster.start_nodes, [node])
        try:
            return await wait_healthy(mq, self._options.nodes, self._options.patience_s)
        except CorgiError as error:
            if error.code != "timeout":
                raise
            self._unfinished.append(error.message)
            self._stop.set()
            return None

    # the history

    async def _write_history(self, mq: Corgi, recorder: Recorder) -> None:
        recorder.head("corgi chaos")
        for part in self._clients.parts:
            recorder.copy(part)
            part.unlink()
        for line in self._clients.checkpoints:
            recorder.write(line)
        for fault in self._faults:
            recorder.write(fault)
        recorder.write(HealedLine(self._healed))
        for group, node, at in leaderships([node.log for node in self._cluster.nodes]):
            recorder.write(LeaderLine(group, f"node {node}", at))
        await self._drain(mq, recorder)
        for text in self._unfinished:
            recorder.write(UnfinishedLine(text))

    async def _drain(self, mq: Corgi, recorder: Recorder) -> None:
        self._report("draining every node")
        for topic in (TOPIC, AVAILABLE, OUT, FAR, queue_clients.TOPIC, queue_clients.MADE):
            await self._drain_topic(mq, recorder, topic)

    async def _drain_topic(self, mq: Corgi, recorder: Recorder, topic: str) -> None:
        try:
            async with asyncio.timeout(self._options.patience_s * 2):
                ends = await mq.topics.offsets(topic)
        except (TimeoutError, CorgiError) as error:
            self._unfinished.append(f"the ends of {topic} could not be read: {error}")
            return
        for node in self._cluster.nodes:
            whole: list[DrainLine] = []
            try:
                async with asyncio.timeout(self._options.patience_s * 2 + self._options.seconds / 10):
                    await self._drain_node(node, topic, ends, whole)
            except (TimeoutError, CorgiError) as error:
                self._unfinished.append(f"node {node.node} could not be drained: {error!r}")
            for line in whole:
                recorder.write(line)

    async def _drain_node(self, node: LocalNode, topic: str, ends: dict[int, int], whole: list[DrainLine]) -> None:
        """Append the node's records to ``whole``. Skip a partition that was only partly read, or it would look lost."""
        part: list[DrainLine] = []
        async with contextlib.aclosing(_drained(node, topic, ends, self._cluster.tls_context())) as parts:
            async for partition, records in parts:
                if part and part[0].partition != partition:
                    whole += part
                    part.clear()
                part.append(DrainLine(f"node {node.node}", topic, partition, records))
        whole += part

    async def _sleep(self, seconds: float) -> None:
        """Sleep, but return early if the run is stopped."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(max(0.0, seconds)):
                await self._stop.wait()


async def _drained(
    node: LocalNode, topic: str, ends: dict[int, int], tls: ssl.SSLContext | None
) -> AsyncGenerator[tuple[int, tuple[tuple[int, str], ...]]]:
    async for part in drain(node.host, node.port, topic, ends, tls):
        yield part.partition, tuple([(offset, name_of(value)) for offset, value in part.records])


def _verified(path: Path, limits: Limits) -> tuple[History, list[Verdict]]:
    with without_collector():
        with path.open("rb") as file:
            history = read_history(file)
        history.limits = limits
        return history, verify(history)


def remove_data(folder: Path) -> None:
    """Delete the nodes' data folders. The history, logs and timeline are kept."""
    for node in (folder / "cluster").glob("node-*"):
        if node.is_dir():
            shutil.rmtree(node, ignore_errors=True)
