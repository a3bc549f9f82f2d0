"""Measure the SQS API of one gateway against ElasticMQ and Corgi's HTTP API, and kill a node and a gateway under load.

Usage: python benchmarks/sqs.py [--rounds 3] [--seconds 5] [--groups 1000000] [--only rates|latency|groups|faults]

Corgi has three nodes on this machine, and syncs on a majority. ElasticMQ is one process that stores its messages in H2.
It is fetched from Maven Central, and left out without java and mvn. One minimal HTTP client drives all servers, because
an AWS SDK would take most of the processor. Rounds are interleaved, and medians are reported.
"""

import argparse
import asyncio
import contextlib
import itertools
import secrets
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import uvloop

import corgi
from corgi.server.local import LocalCluster, LocalOptions

ROOT = Path(__file__).resolve().parents[1]
PARTS = ("rates", "latency", "groups", "faults")
HEADER = "| Case | Median | Compared with | Its median | Ratio |\n|---|---:|---|---:|---:|"
BODY = "x" * 100
BATCH = 10
CONNECTIONS = 16
WARM_UP_ROUNDS = 4  # for the JVM
LATENCY_SAMPLES = 200
FEW_GROUPS = 1_000
FAULT_GROUPS = 8
FIFO = {"FifoQueue": "true"}
ELASTICMQ = """
include classpath("application.conf")
node-address {{ host = "127.0.0.1", port = {port} }}
rest-sqs {{ bind-hostname = "127.0.0.1", bind-port = {port} }}
rest-stats.enabled = false
messages-storage {{ enabled = true, uri = "jdbc:h2:{folder}/elasticmq" }}
"""


class RefusedError(Exception):
    """A response with an error status."""


class Connection:
    """A keep-alive connection with one request at a time."""

    def __init__(self, port: int) -> None:
        self.port = port
        self._streams: tuple[asyncio.StreamReader, asyncio.StreamWriter] | None = None

    async def post(self, path: str, body: object, headers: str = "content-type: application/json") -> Any:
        reader, writer = self._streams = self._streams or await asyncio.open_connection("127.0.0.1", self.port)
        data = msgspec.json.encode(body)
        head = (
            f"POST {path} HTTP/1.1\r\nhost: 127.0.0.1:{self.port}\r\n{headers}\r\ncontent-length: {len(data)}\r\n\r\n"
        )
        writer.write(head.encode() + data)
        answer = (await reader.readuntil(b"\r\n\r\n")).lower()
        data = await reader.readexactly(int(answer.partition(b"content-length: ")[2].partition(b"\r")[0] or 0))
        if not answer.startswith(b"http/1.1 2"):
            raise RefusedError(data.decode())
        return msgspec.json.decode(data or b"{}")

    async def sqs(self, action: str, **members: Any) -> Any:
        headers = f"content-type: application/x-amz-json-1.0\r\nx-amz-target: AmazonSQS.{action}"
        answer = await self.post("/", members, headers)
        if answer.get("Failed"):
            raise RefusedError(answer["Failed"])
        return answer

    def close(self) -> None:
        if self._streams is not None:
            self._streams[1].close()
            self._streams = None


async def create_queue(port: int, name: str, attributes: dict[str, str]) -> str:
    with contextlib.closing(Connection(port)) as http:
        url: str = (await http.sqs("CreateQueue", QueueName=name, Attributes=attributes))["QueueUrl"]
    return url


def deletions(messages: list[dict[str, str]]) -> list[dict[str, str]]:
    return [{"Id": str(number), "ReceiptHandle": one["ReceiptHandle"]} for number, one in enumerate(messages)]


async def consume(url: str, http: Connection) -> int:
    received = await http.sqs("ReceiveMessage", QueueUrl=url, MaxNumberOfMessages=BATCH, WaitTimeSeconds=1)
    if messages := received.get("Messages", []):
        await http.sqs("DeleteMessageBatch", QueueUrl=url, Entries=deletions(messages))
    return len(messages)


async def sqs_cycle(url: str, http: Connection) -> int:
    entries = [{"Id": str(number), "MessageBody": BODY} for number in range(BATCH)]
    await http.sqs("SendMessageBatch", QueueUrl=url, Entries=entries)
    return await consume(url, http)


async def http_cycle(http: Connection) -> int:
    await http.post("/v1/topics/own/batch", {"messages": [{"value": BODY}] * BATCH})
    messages = (await http.post(f"/v1/topics/own/receive?group=app&limit={BATCH}&wait=1s", None))["messages"]
    if messages:
        await http.post("/v1/topics/own/settle", {"ack": [one["receipt"] for one in messages]})
    return len(messages)


async def rate(port: int, step: Callable[[Connection], Awaitable[int]], seconds: float) -> float:
    """Return the messages per second that all connections delete."""

    async def repeat() -> int:
        count = 0
        with contextlib.closing(Connection(port)) as http:
            while time.perf_counter() < began + seconds:
                count += await step(http)
        return count

    began = time.perf_counter()
    return sum(await asyncio.gather(*[repeat() for _ in range(CONNECTIONS)])) / (time.perf_counter() - began)


def report(name: str, ours: list[float], other_name: str, theirs: list[float], unit: str) -> None:
    """Print a row of the table that starts with HEADER."""
    ratio = statistics.median([one / other for one, other in zip(ours, theirs, strict=True)])
    form = ",.0f" if unit == "messages/s" else ".2f"
    first, second = (f"{statistics.median(values):{form}} {unit}" for values in (ours, theirs))
    print(f"| {name} | {first} | {other_name} | {second} | {ratio:.2f} |", flush=True)


@contextlib.contextmanager
def elasticmq(folder: Path) -> Iterator[int | None]:
    """Run ElasticMQ with persistence, and yield its port."""
    subprocess.run(["sh", ROOT / "tools/make-clients.sh", ROOT / ".clients", "elasticmq"], check=False)
    if not (ROOT / ".clients/sqs/elasticmq/.ready").exists():
        yield None
        return
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    (folder / "elasticmq.conf").write_text(ELASTICMQ.format(port=port, folder=folder))
    (folder / "logback.xml").write_text('<configuration><root level="OFF"/></configuration>')
    words = [f"-Dconfig.file={folder}/elasticmq.conf", f"-Dlogback.configurationFile={folder}/logback.xml"]
    words += ["-classpath", f"{ROOT}/.clients/sqs/elasticmq/lib/*", "org.elasticmq.server.Main"]
    with subprocess.Popen(["java", *words]) as process:
        try:
            while process.poll() is None:
                with contextlib.suppress(ConnectionRefusedError), socket.create_connection(("127.0.0.1", port)):
                    break
                time.sleep(0.1)
            yield port
        finally:
            process.kill()


@contextlib.contextmanager
def gateway(servers: str) -> Iterator[tuple[subprocess.Popen[str], int]]:
    words = [sys.executable, "-m", "corgi", "gateway", "--listen", "127.0.0.1:0", "--cluster", servers]
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as process:
        try:
            assert process.stdout is not None
            yield process, int(process.stdout.readline().strip().rstrip("/").rpartition(":")[2])
        finally:
            process.kill()


async def measure_rates(mq: corgi.Corgi, port: int, folder: Path, rounds: int, seconds: float) -> None:
    await mq.topics.create("own", queues=True, keyless=True, cleanup="settled", cleanup_groups="app")
    servers = {"sqs": (port, partial(sqs_cycle, await create_queue(port, "rates", {}))), "http": (port, http_cycle)}
    with elasticmq(folder) as peer:
        if peer is not None:
            servers["peer"] = peer, partial(sqs_cycle, await create_queue(peer, "rates", {}))
        for name, server in servers.items():
            await rate(*server, seconds * (WARM_UP_ROUNDS if name == "peer" else 0.2))
        rates: dict[str, list[float]] = {name: [] for name in servers}
        for _, name in itertools.product(range(rounds), servers):
            rates[name].append(await rate(*servers[name], seconds))
    if peer is not None:
        report("Batches of 10", rates["sqs"], "ElasticMQ", rates["peer"], "messages/s")
    report("Batches of 10", rates["sqs"], "Corgi's HTTP API", rates["http"], "messages/s")


async def measure_latency(port: int) -> None:
    """Compare the time from the start of a send to a waiting poll's response with a send that nobody waits for."""
    watched, unwatched = [await create_queue(port, name, {}) for name in ("watched", "unwatched")]
    sends, arrivals = [], []
    with contextlib.closing(Connection(port)) as sender, contextlib.closing(Connection(port)) as receiver:

        async def receive() -> tuple[float, list[dict[str, str]]]:
            answer = await receiver.sqs("ReceiveMessage", QueueUrl=watched, WaitTimeSeconds=20)
            return time.perf_counter(), answer["Messages"]

        for _ in range(LATENCY_SAMPLES):
            waiting = asyncio.create_task(receive())
            await asyncio.sleep(0.01)
            began = time.perf_counter()
            await sender.sqs("SendMessage", QueueUrl=unwatched, MessageBody=BODY)
            sends.append(1000 * (time.perf_counter() - began))
            await asyncio.sleep(0.01)
            began = time.perf_counter()
            await sender.sqs("SendMessage", QueueUrl=watched, MessageBody=BODY)
            arrived, messages = await waiting
            arrivals.append(1000 * (arrived - began))
            await receiver.sqs("DeleteMessageBatch", QueueUrl=watched, Entries=deletions(messages))
    report("A send until a waiting poll has it", arrivals, "A send alone", sends, "ms")


async def measure_groups(mq: corgi.Corgi, port: int, rounds: int, seconds: float, groups: int) -> None:
    """Drain two FIFO queues of the same length. In each, the first group has a message that is never deleted."""
    steps = []
    for count in (FEW_GROUPS, groups):
        url = await create_queue(port, f"groups{count}-{len(steps)}.fifo", FIFO)
        items = ((b"%d" % (number % count), BODY.encode()) for number in range(groups))
        await mq.publish_many(url.rpartition("/")[2], items)
        with contextlib.closing(Connection(port)) as http:
            await http.sqs("ReceiveMessage", QueueUrl=url, VisibilityTimeout=43_200, WaitTimeSeconds=20)
        steps.append(partial(consume, url))
        await rate(port, steps[-1], seconds / 2)
    few, many = zip(*[[await rate(port, step, seconds) for step in steps] for _ in range(rounds)], strict=True)
    report(f"{FEW_GROUPS:,} message groups", list(few), f"{groups:,} groups", list(many), "messages/s")


async def measure_faults(cluster: LocalCluster, mq: corgi.Corgi, port: int, seconds: float) -> bool:
    """Send numbered messages to FIFO groups, and kill the queue's leader and a gateway. Return whether all is well."""
    url = await create_queue(port, "faults.fifo", FIFO | {"VisibilityTimeout": "20"})
    sent, sending = [0] * FAULT_GROUPS, True
    handled: list[list[int]] = [[] for _ in range(FAULT_GROUPS)]

    async def persist(http: Connection, action: str, **members: Any) -> Any:
        """Repeat a request on the surviving gateway, as an SDK behind a load balancer does."""
        while True:
            try:
                return await http.sqs(action, QueueUrl=url, **members)
            except OSError, EOFError, RefusedError:
                http.close()
                http.port = port
                await asyncio.sleep(0.1)

    async def produce(http: Connection, group: int) -> None:
        while sending:
            numbers = map(str, range(sent[group], sent[group] + 3))
            entries = [{"Id": number, "MessageBody": number, "MessageGroupId": str(group)} for number in numbers]
            entries = [entry | {"MessageDeduplicationId": f"{group}/{entry['Id']}"} for entry in entries]
            await persist(http, "SendMessageBatch", Entries=entries)
            sent[group] += len(entries)

    async def work(http: Connection) -> None:
        members = {"MaxNumberOfMessages": BATCH, "WaitTimeSeconds": 1, "AttributeNames": ["MessageGroupId"]}
        while True:
            received = await persist(http, "ReceiveMessage", ReceiveRequestAttemptId=secrets.token_hex(8), **members)
            for message in (messages := received.get("Messages", [])):
                handled[int(message["Attributes"]["MessageGroupId"])].append(int(message["Body"]))
            if messages:
                await persist(http, "DeleteMessageBatch", Entries=deletions(messages))

    with gateway(cluster.native) as (doomed, doomed_port), contextlib.ExitStack() as stack:
        ports = itertools.cycle((port, doomed_port))
        connections = (stack.enter_context(contextlib.closing(Connection(one))) for one in ports)
        producers = [asyncio.create_task(produce(next(connections), group)) for group in range(FAULT_GROUPS)]
        workers = [asyncio.create_task(work(next(connections))) for _ in range(FAULT_GROUPS)]
        await asyncio.sleep(seconds)
        cluster.kill((await mq.topics.describe("faults.fifo")).partitions[0].leader)
        doomed.kill()
        before = sum(sent)
        await asyncio.sleep(seconds)
        sending = False
        await asyncio.gather(*producers)
        deadline = time.monotonic() + 45
        while sum(len(set(one)) for one in handled) < sum(sent) and time.monotonic() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        for worker in workers:
            worker.cancel()
        await asyncio.wait(workers)
    lost = sum(len(set(range(count)) - set(one)) for count, one in zip(sent, handled, strict=True))
    disordered = sum(list(dict.fromkeys(one)) != sorted(set(one)) for one in handled)
    repeated = sum(len(one) - len(set(one)) for one in handled)
    counts = f"{sum(sent):,} messages ({sum(sent) - before:,} after the kills), {lost} lost, {repeated} repeated"
    print(f"\nWith a node and a gateway killed: {counts}, {disordered} groups out of order.")
    return not (lost or disordered)


async def measure(cluster: LocalCluster, port: int, folder: Path, options: argparse.Namespace) -> bool:
    parts, rounds, seconds = [options.only] if options.only else PARTS, options.rounds, options.seconds
    if options.only != "faults":
        print(HEADER)
    async with corgi.connect(cluster.native) as mq:
        if "rates" in parts:
            await measure_rates(mq, port, folder, rounds, seconds)
        if "latency" in parts:
            await measure_latency(port)
        if "groups" in parts:
            await measure_groups(mq, port, rounds, seconds, options.groups)
        return "faults" not in parts or await measure_faults(cluster, mq, port, seconds)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=5.0)
    parser.add_argument("--groups", type=int, default=1_000_000)
    parser.add_argument("--only", choices=PARTS)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        cluster = LocalCluster(LocalOptions(Path(name) / "cluster"))
        try:
            cluster.start()
            with gateway(cluster.native) as (_, port):
                return 0 if uvloop.run(measure(cluster, port, Path(name), options)) else 1
        finally:
            cluster.stop(grace_s=0)


if __name__ == "__main__":
    sys.exit(main())
