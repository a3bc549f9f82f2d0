"""The steps and the verification of the streaming demo: publish, consume, kill, restart, read again, compare."""

import asyncio
import gzip
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from demo_client import TIMEOUT_S, connect
from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn

import corgi
from corgi.lab.bench.audit import Verdict, audit
from corgi.lab.bench.failover import busiest_leader
from corgi.lab.bench.histogram import Histogram
from corgi.lab.bench.pace import schedule
from corgi.server.local import LocalCluster

DATA = Path(__file__).resolve().parent.parent / "data" / "flights-2013-01.csv.gz"
TOPIC = "flights"
PARTITIONS = 8
KILL_AT, RESTART_AT = 0.5, 0.75  # shares of the publishing time
HOLD_AT = 0.7  # later flights wait for the kill, in case a slow machine delays it
WARM_S = 0.5  # earlier gaps measure startup rather than steady operation
UNJUDGED = Verdict(0, 0, 0, 0)

Flight = tuple[bytes, bytes]  # the aircraft, and the flight's unique line in the data file


@dataclass(frozen=True, slots=True)
class Plan:
    """The demo's options. ``flights`` 0 means all. Publishing is paced to last ``seconds``."""

    seconds: float = 10.0
    flights: int = 0
    kill: bool = True


@dataclass(slots=True, repr=False)
class Journey:
    """Everything that was observed. Times are monotonic seconds."""

    flights: list[Flight]
    began: float = 0.0
    ended: float = 0.0
    killed: float = float("inf")
    restarted: float = float("inf")
    after_kill: asyncio.Event = field(default_factory=asyncio.Event)
    victim: int = 0
    groups: set[int] = field(default_factory=set)
    due: dict[bytes, float] = field(default_factory=dict)
    acknowledged: list[Flight] = field(default_factory=list)
    receipts: dict[bytes, corgi.Receipt] = field(default_factory=dict)
    waits: list[tuple[float, float]] = field(default_factory=list)  # due, acknowledged
    seen: list[Flight] = field(default_factory=list)
    places: dict[bytes, tuple[int, int]] = field(default_factory=dict)  # partition and offset, as consumed
    reread: list[Flight] = field(default_factory=list)
    acknowledgement: Histogram = field(default_factory=Histogram)
    delivery: Histogram = field(default_factory=Histogram)
    errors: Counter[str] = field(default_factory=Counter)
    verdict: Verdict = UNJUDGED
    complaints: list[str] = field(default_factory=list)

    @property
    def fine(self) -> bool:
        return not self.complaints

    def judge(self) -> None:
        """Compare the published, consumed and reread records, and describe each mismatch in ``complaints``."""
        found = [f"publishing failed {count} times with {code}" for code, count in self.errors.items()]
        self.verdict = audit(self.flights, self.seen)  # the consumer that ran throughout
        if not self.verdict.clean:
            found.append(f"the consumer saw something else than was published: {self.verdict}")
        again = audit(self.flights, self.reread)
        if not again.clean:
            found.append(f"reading it all again found something else: {again}")
        moved = sum(
            (receipt.partition, receipt.offset) != self.places.get(line) for line, receipt in self.receipts.items()
        )
        if moved:
            found.append(f"{moved} records were not where their receipts said")
        self.complaints = found

    def gap_ms(self, *, during: bool) -> float:
        """Return the longest wait for an acknowledgement in any partition, measured from the scheduled time.

        With ``during``, consider publishes that were pending at the kill or due before the restart; otherwise earlier
        ones.
        """
        waits = [
            acknowledged - due
            for due, acknowledged in self.waits
            if (
                acknowledged >= self.killed and due < self.restarted
                if during
                else acknowledged < self.killed and due > self.began + WARM_S
            )
        ]
        return round(max(waits, default=0.0) * 1000, 1)

    def document(self) -> dict[str, Any]:
        """Return the figures as JSON-compatible data."""
        return {
            "records": len(self.seen),
            "aircraft": len({aircraft for aircraft, _ in self.seen}),
            "seconds": round(self.ended - self.began, 2),
            "records_per_s": round(len(self.acknowledged) / (self.ended - self.began), 1),
            "acknowledgement": self.acknowledgement.summary()._asdict(),
            "delivery": self.delivery.summary()._asdict(),
            "gap_before_ms": self.gap_ms(during=False),
            "gap_during_ms": self.gap_ms(during=True),
            "victim": self.victim,
            "groups_led": len(self.groups),
            **self.verdict._asdict(),
            "fine": self.fine,
            "complaints": self.complaints,
        }


def read_flights(path: Path = DATA) -> Iterator[Flight]:
    """Yield (aircraft, line) for every flight, in file order."""
    header, *lines = gzip.decompress(path.read_bytes()).splitlines()
    column = header.split(b",").index(b"tailnum")
    for line in lines:
        yield line.split(b",")[column], line


async def travel(cluster: LocalCluster, plan: Plan, console: Console) -> Journey:
    """Run the demo on a running cluster."""
    flights = list(read_flights())[: plan.flights or None]
    journey = Journey(flights)
    columns = (
        TextColumn("{task.description:<10}"),
        BarColumn(),
        MofNCompleteColumn(),
        TimeElapsedColumn(),
        TextColumn("{task.fields[note]}"),
    )
    with Progress(*columns, console=console) as progress:
        async with connect(cluster.native) as mq, connect(cluster.native) as reader:
            await mq.topics.create(TOPIC, partitions=PARTITIONS)
            watch = asyncio.create_task(_watch(journey, progress))
            try:
                async with asyncio.timeout(plan.seconds + TIMEOUT_S), asyncio.TaskGroup() as tasks:
                    tasks.create_task(_consume(reader, journey, len(flights)))
                    tasks.create_task(_publish(mq, journey, plan))
                    if plan.kill:
                        tasks.create_task(_kill(mq, journey, cluster, plan, progress))
                await _read_again(cluster.native, journey)
            except TimeoutError:
                progress.console.print("  timed out; verifying the flights received so far")
            finally:
                watch.cancel()
    journey.judge()
    return journey


async def _publish(mq: corgi.Corgi, journey: Journey, plan: Plan) -> None:
    """Publish each flight at its scheduled time. A slow publish does not delay the following ones."""
    count = len(journey.flights)
    journey.began = time.monotonic()
    async with asyncio.TaskGroup() as tasks:
        async for number, due in schedule(count / plan.seconds, count, start_s=journey.began):
            if plan.kill and number >= count * HOLD_AT:
                await journey.after_kill.wait()
            aircraft, line = journey.flights[number]
            journey.due[line] = due
            pending = mq.publish_nowait(TOPIC, line, key=aircraft)
            tasks.create_task(_acknowledge(pending, journey, aircraft, line, due))
    journey.ended = time.monotonic()


async def _acknowledge(
    pending: corgi.PendingReceipt, journey: Journey, aircraft: bytes, line: bytes, due: float
) -> None:
    try:
        receipt = await pending
    except corgi.CorgiError as error:
        journey.errors[error.code] += 1
        return
    now = time.monotonic()
    journey.acknowledged.append((aircraft, line))
    journey.receipts[line] = receipt
    journey.waits.append((due, now))
    journey.acknowledgement.record(now - due)


async def _consume(reader: corgi.Corgi, journey: Journey, count: int) -> None:
    """Consume the flights as they arrive, until all have been seen."""
    async with reader.subscribe(TOPIC, start="earliest") as subscription:
        async for batch in subscription.batches():
            now = time.monotonic()
            for message in batch:
                line = message.value or b""
                journey.seen.append((message.key or b"", line))
                journey.places.setdefault(line, (message.partition, message.offset))
                journey.delivery.record(now - journey.due.get(line, now))
            if len(journey.places) >= count:
                return


async def _kill(mq: corgi.Corgi, journey: Journey, cluster: LocalCluster, plan: Plan, progress: Progress) -> None:
    """Kill the node that leads the most partitions halfway, and restart it later."""
    await asyncio.sleep(plan.seconds * KILL_AT)
    journey.victim, journey.groups = busiest_leader(await mq.topics.describe(TOPIC))
    journey.killed = await asyncio.to_thread(cluster.kill, journey.victim)
    journey.after_kill.set()
    progress.console.print(f"  kill -9 node {journey.victim}, which led {len(journey.groups)} of the topic's groups")
    await asyncio.sleep(plan.seconds * (RESTART_AT - KILL_AT))
    journey.restarted = time.monotonic()
    await asyncio.to_thread(cluster.start_nodes, [cluster.node(journey.victim)])
    progress.console.print(f"  node {journey.victim} is back")


async def _read_again(native: str, journey: Journey) -> None:
    """Read the whole topic again on a new connection."""
    async with connect(native) as mq:
        ends = {partition: end for partition, end in (await mq.topics.offsets(TOPIC, "latest")).items() if end}
        async with asyncio.timeout(TIMEOUT_S), mq.subscribe(TOPIC, start="earliest") as subscription:
            async for batch in subscription.batches():
                journey.reread.extend((message.key or b"", message.value or b"") for message in batch)
                if batch[-1].offset + 1 >= ends.get(batch[-1].partition, 0):
                    ends.pop(batch[-1].partition, None)
                if not ends:
                    return


async def _watch(journey: Journey, progress: Progress) -> None:
    """Update the progress bars ten times a second."""
    total = len(journey.flights)
    published = progress.add_task("published", total=total, note="")
    consumed = progress.add_task("consumed", total=total, note="")
    try:
        while True:
            progress.update(published, completed=len(journey.acknowledged))
            progress.update(consumed, completed=len(journey.places))
            await asyncio.sleep(0.1)
    finally:
        progress.update(published, completed=len(journey.acknowledged))
        progress.update(consumed, completed=len(journey.places), note="and read again" if journey.reread else "")
