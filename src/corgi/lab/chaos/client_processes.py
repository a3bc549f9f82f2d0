"""Supervision of a run's client processes: starts, kills and stops them, and records the groups' final offsets."""

import asyncio
import json
import random
import sys
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from corgi.base.errors import CorgiError
from corgi.client.corgi import Corgi
from corgi.lab.chaos import queue_clients
from corgi.lab.chaos.work import Job
from corgi.lab.chaos.workers import SEMANTICS
from corgi.lab.history.lines import CheckpointLine

TOPIC = "chaos"
AVAILABLE = "chaos-available"  # a topic with one partition that accepts writes without a majority
WORKERS = 2  # of each kind
QUEUES = "queues"
ROLES = {group: (group,) for group in SEMANTICS} | {QUEUES: (*queue_clients.GROUPS, "queue-reader")}
POLL_S = 0.1


@dataclass(frozen=True, slots=True)
class Load:
    """The combined load of all clients."""

    producers: int
    partitions: int
    rate: float
    size: int
    seed: int
    patience_s: float


class ClientProcesses:
    """The client processes. ``servers`` returns the cluster's addresses as seen from ``namespace``, which may be
    empty."""

    def __init__(self, folder: Path, load: Load, servers: Callable[[], str], namespace: str) -> None:
        self._folder = folder
        self._load = load
        self._servers = servers
        self._namespace = namespace
        self._running: dict[str, asyncio.subprocess.Process] = {}
        self._lives = 0
        self.parts: list[Path] = []  # the history file of each process, including killed ones
        self.checkpoints: list[CheckpointLine] = []  # set by ``finish``

    async def start(self) -> None:
        """Start all clients. Producers and readers start last, because their load slows down every other start.

        Raises CorgiError "closed" if a process exits immediately.
        """
        for kind in ROLES:
            for number in range(1, WORKERS + 1):
                await self._start_worker(kind, f"{kind}-{number}")
        for number in range(1, self._load.producers + 1):
            name = f"producer-{number}"
            spooling = self._job(f"spooling-{number}", AVAILABLE)
            await self._spawn(name, ["producer", self._job(name), "spooling-producer", spooling])
        name = f"producer-{QUEUES}"
        await self._spawn(name, ["queue-producer", self._job(name, queue_clients.TOPIC)])
        roles = (("consumer", "consumer-1"), ("random-reader", "random-reader-1"), ("random-reader", "random-reader-2"))
        readers = [text for role, name in roles for text in (role, self._job(name))]
        readers += ["consumer", self._job("consumer-2", queue_clients.TOPIC)]
        admins = ["administrator", self._job("admin-1", "chaos-a"), "administrator", self._job("admin-2", "chaos-b")]
        await self._spawn("readers", [*readers, *admins])

    async def kill_worker(self, chance: random.Random) -> str:
        """Kill one group member and one queue worker with SIGKILL, and start replacements."""
        self._lives += 1
        replaced = []
        for kind in (chance.choice(sorted(SEMANTICS)), QUEUES):
            name = chance.choice(sorted(name for name in self._running if name.split("-")[0] == kind))
            process = self._running.pop(name)
            process.kill()
            await process.wait()
            successor = f"{kind}-{WORKERS + self._lives}"
            await self._start_worker(kind, successor)
            replaced.append(f"{name}, then {successor}")
        return "; ".join(replaced)

    async def finish(self, mq: Corgi) -> list[str]:
        """Stop the producers first, so that the end offsets are final. Return a description of each unfinished
        client."""
        unfinished = await self._end([name for name in self._running if name.startswith("producer")])
        unfinished += [text for group in SEMANTICS if (text := await self._reach_the_end(mq, group))]
        unfinished += [text for group in queue_clients.GROUPS if (text := await self._empty_queues(mq, group))]
        return unfinished + await self._end(list(self._running))

    async def close(self) -> None:
        for process in self._running.values():
            if process.returncode is None:
                process.kill()
            await process.wait()

    def _job(self, name: str, topic: str = TOPIC) -> str:
        load = self._load
        seed = random.Random(f"{name} of {load.seed}").randrange(2**32)
        rate = load.rate / load.producers
        partitions = 1 if topic == AVAILABLE else load.partitions
        return json.dumps(asdict(Job(name, self._servers(), topic, partitions, rate, load.size, seed, load.patience_s)))

    async def _start_worker(self, kind: str, name: str) -> None:
        if kind == QUEUES:
            jobs = [(role, self._job(f"{name}.{role}", queue_clients.TOPIC)) for role in ROLES[kind]]
        else:
            jobs = [(role, self._job(name)) for role in ROLES[kind]]
        await self._spawn(name, [text for job in jobs for text in job])

    async def _spawn(self, name: str, jobs: Sequence[str]) -> None:
        part = self._folder / f"{name}.part"
        pipe = asyncio.subprocess.PIPE
        command = [sys.executable, "-m", "corgi.lab.chaos.client_process", str(part), self._namespace, *jobs]
        with (self._folder / f"{name}.log").open("wb") as log:
            process = await asyncio.create_subprocess_exec(
                *command, stdin=pipe, stdout=pipe, stderr=log, start_new_session=True
            )
        self._running[name] = process
        self.parts.append(part)
        assert process.stdout is not None
        if not await process.stdout.readline():
            raise CorgiError("closed", f"the client process {name} exited immediately", hint=f"see {name}.log")

    async def _end(self, names: Sequence[str]) -> list[str]:
        for name in names:
            stdin = self._running[name].stdin
            assert stdin is not None
            stdin.close()
        unfinished: list[str] = []
        for name in names:
            process = self._running.pop(name)
            try:
                async with asyncio.timeout(self._load.patience_s * 2):
                    code = await process.wait()
            except TimeoutError:
                process.kill()
                code = await process.wait()
            if code:
                unfinished.append(f"the client process {name} ended with {code}; see {name}.log")
        return unfinished

    async def _reach_the_end(self, mq: Corgi, group: str) -> str:
        """Wait until the group has no lag, and record its checkpoints. Return a description of any problem."""

        async def poll() -> str:
            described = await mq.groups.describe(group)
            if described.lag or not described.units:
                return f"{described.state}, {described.lag} messages of lag"
            self.checkpoints += [
                CheckpointLine(group, unit.topic, unit.partition, max(unit.checkpoint, 0), (), SEMANTICS[group])
                for unit in described.units
            ]
            return ""

        return await self._wait(f"group {group}", poll)

    async def _empty_queues(self, mq: Corgi, group: str) -> str:
        """Wait until the group has settled every message, and record the end offsets as its checkpoints."""
        topic = queue_clients.TOPIC

        async def poll() -> str:
            ends = await mq.topics.offsets(topic)
            queues = await mq.queues.list(topic, group=group, limit=5)
            if queues.total:
                return f"{queues.total} queues are not empty, {queues.longest}"
            semantics = queue_clients.GROUPS[group]
            self.checkpoints += [CheckpointLine(group, topic, at, end, (), semantics) for at, end in ends.items()]
            return ""

        return await self._wait(f"group {group}", poll)

    async def _wait(self, who: str, poll: Callable[[], Awaitable[str]]) -> str:
        """Poll until ``poll`` returns an empty string. On timeout, return the problem that it reported last."""
        problem = "its state is unknown"
        try:
            async with asyncio.timeout(self._load.patience_s * 2):
                while problem:
                    try:
                        problem = await poll()
                    except CorgiError as error:
                        problem = str(error)
                    if problem:
                        await asyncio.sleep(POLL_S)
        except TimeoutError:
            return f"{who} did not reach the end: {problem}"
        return ""
