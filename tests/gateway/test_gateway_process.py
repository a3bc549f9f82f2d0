"""``corgi gateway`` as a process: the guide's examples, Schemathesis, HTTPS, and the loss of gateways and nodes."""

import asyncio
import contextlib
import re
import ssl
import subprocess
import sys
from collections.abc import AsyncIterator
from pathlib import Path

import httpx
import pytest
from gateway_support import embedded_site, events_of, gateway_for, http_client, problem

import corgi
from corgi.wire.tls.certificates import Authority, certificate_text, key_text, new_key
from process_cluster import ProcessCluster
from waiting import eventually

pytestmark = pytest.mark.long

GUIDE = Path(__file__).resolve().parents[2] / "docs/guides/gateway/http.md"
BLOCK = re.compile(r"(?<!not run -->\n)^```(sh|js)\n(.*?)^```$", re.MULTILINE | re.DOTALL)


async def output_of(*command: str | Path, folder: Path) -> str:
    process = await asyncio.create_subprocess_exec(
        *command, cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT
    )
    try:
        output = (await process.communicate())[0].decode()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    assert process.returncode == 0, output
    return output


@contextlib.asynccontextmanager
async def gateway_process(servers: str, *flags: str) -> AsyncIterator[tuple[asyncio.subprocess.Process, str]]:
    command = ["-m", "corgi", "gateway", "--listen", "127.0.0.1:0", "--cluster", servers, *flags]
    process = await asyncio.create_subprocess_exec(sys.executable, *command, stdout=subprocess.PIPE)
    try:
        yield process, (await process.stdout.readline()).decode().strip()
    finally:
        if process.returncode is None:
            process.terminate()
        await process.communicate()


@pytest.mark.integration("curl", "node")
async def test_the_examples_of_the_guide_run(tmp_path: Path) -> None:
    node = ["node", "--no-warnings", "--input-type=module"]
    outputs = []
    async with embedded_site() as site:
        for language, code in BLOCK.findall(GUIDE.read_text()):
            program = ["sh", "-ec"] if language == "sh" else [*node, "-e"]
            outputs.append(await output_of(*program, code.replace(":7480", f":{site.running.port}"), folder=tmp_path))
    publishing, polling, websocket, submitting, reading = outputs
    assert '"failed":0' in publishing
    assert "urn:corgi:error" not in publishing
    assert len(re.findall(r"settled: [123], failed: \[\]", polling)) == 2, "extended, then acknowledged"
    assert "acknowledged" in websocket
    assert submitting == "cancelled true undefined\n"
    assert reading.count("\nid: ") == 4


@pytest.mark.extended
async def test_schemathesis_finds_no_violation(tmp_path: Path) -> None:
    (tmp_path / "schemathesis.toml").write_text(
        '[parameters]\n"path.topic" = "jobs"\n"query.wait" = "0s"\n"query.group" = "app"\n'
    )
    checks = "not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance"
    async with embedded_site() as site:
        await site.mq.topics.create("jobs", queues=True, delays=True)
        await site.mq.publish("jobs", b"\xff", key="a")
        output = await output_of(
            *(sys.executable, "-m", "schemathesis.cli", "run", f"{site.running.url}/openapi.json", "--checks", checks),
            *("--phases", "fuzzing", "--max-examples", "5", "--generation-deterministic", "--no-shrink"),
            *("--exclude-path-regex", "/stream$", "--exclude-operation-id", "delete_topic"),  # streams never end
            *("--suppress-health-check", "all"),
            folder=tmp_path,
        )
    assert int(re.search(r"Tested: (\d+)", output)[1]) > 30, output


async def test_https_drops_a_slow_reader_and_stops_gracefully(tmp_path: Path) -> None:
    authority, key = Authority.create("test"), new_key()
    (tmp_path / "cert").write_text(certificate_text(authority.sign("gateway", key.public_key(), ["127.0.0.1"])))
    (tmp_path / "key").write_text(key_text(key))
    flags = ("--https-cert", f"{tmp_path}/cert", "--https-key", f"{tmp_path}/key")
    async with corgi.embedded() as mq, gateway_process(mq.servers, *flags) as (process, url):
        await mq.topics.create("news")
        assert url.startswith("https://")
        trust = ssl.create_default_context(cadata=certificate_text(authority.certificate))
        async with http_client(url, verify=trust) as http, events_of(http, "/v1/topics/news/stream") as events:
            await anext(events)
            process.terminate()
            assert [event async for event in events] == []
        assert await process.wait() == 0

        await mq.publish_many("news", [b"\x01" * 100_000] * 30)  # 18 MB as JSON
        files = {"certificate": tmp_path / "cert", "private_key": tmp_path / "key"}
        async with gateway_for(mq.servers, slow_reader_s=0.2, **files) as (running, _):
            reader, slow = await asyncio.open_connection("127.0.0.1", running.port, ssl=trust)
            slow.write(b"GET /v1/topics/news/stream?start=earliest HTTP/1.1\r\nhost: localhost\r\n\r\n")
            assert (await reader.readline()).startswith(b"HTTP/1.1 200")
            slow.transport.pause_reading()
            await eventually(lambda: not running.gateway.streams)
            slow.transport.abort()


async def test_a_stream_has_no_gap_after_a_node_and_a_gateway_are_killed(tmp_path: Path) -> None:
    path, seen = "/v1/topics/news/stream", []
    cluster = ProcessCluster(tmp_path, groups=1)
    with contextlib.ExitStack() as stack:
        stack.callback(cluster.stop)
        await asyncio.to_thread(cluster.start)
        async with corgi.connect(cluster.native) as mq:
            leader = (await mq.topics.create("news", partitions=2)).partitions[0].leader or 1

            async def publish(first: int) -> None:
                (await mq.publish_many("news", [(b"%d" % n, b"v") for n in range(first, first + 50)])).raise_first()

            async with gateway_process(cluster.native) as (process, url), http_client(url) as http:
                with contextlib.suppress(httpx.TransportError):
                    async with events_of(http, path) as events:
                        await anext(events)
                        await publish(0)
                        cluster.kill(leader)
                        await publish(50)
                        seen += [await anext(events) for _ in range(75)]
                        process.kill()
                await process.wait()
            await publish(100)
        async with (
            gateway_for(cluster.native) as (_, http),
            events_of(http, path, headers={"last-event-id": seen[-1].id}) as events,
        ):
            await anext(events)
            seen += [await anext(events) for _ in range(75)]
        assert sorted([int(event.data["key"]) for event in seen]) == list(range(150))

        cluster.kill(leader % 3 + 1)  # no quorum remains
        async with gateway_for(cluster.native, timeout_s=2) as (_, http):
            assert (await http.get("/v1/status")).json()["problems"]
            assert problem(await http.post("/v1/topics/news/messages"))[0] in (503, 504)


async def test_an_inbox_follows_the_leader_and_its_receipts_stay_valid(tmp_path: Path) -> None:
    cluster = ProcessCluster(tmp_path, groups=1)
    with contextlib.ExitStack() as stack:
        stack.callback(cluster.stop)
        await asyncio.to_thread(cluster.start)
        async with corgi.connect(cluster.native) as mq, gateway_for(cluster.native, timeout_s=60) as (running, http):
            await mq.topics.create("inbox", queues=True)
            await mq.users.add("backend", admin=True)
            token = await mq.tokens.create("backend", topic="inbox", key="anna", group="web")
            await mq.publish_many("inbox", [("anna", "1"), ("anna", "2")])
            queue = {"group": "web", "key": "anna", "prefetch": 1, "lease": "1h", "access_token": token.secret}
            async with events_of(http, "/v1/topics/inbox/queue/stream", params=queue) as events:
                _, first = await anext(events), await anext(events)
                assert len(running.gateway.pool) == 0, "an inbox needs no full client"
                cluster.kill((await mq.topics.describe("inbox")).partitions[0].leader or 1)
                (await http.post("/v1/topics/inbox/settle", json={"ack": [first.data["receipt"]]})).raise_for_status()
                while (event := await anext(events)).data["value"] == "1":  # it may be delivered again first
                    pass
                assert event.data["value"] == "2"
