"""The HTTP API against one node, through two gateways."""

import asyncio
import contextlib
import gzip
import json
import secrets
import socket
import time
from collections.abc import AsyncIterator
from typing import Any
from urllib.parse import quote

import httpx
import pytest
import pytest_asyncio
from gateway_support import Site, embedded_site, events_of, gateway_for, pages_of, problem
from websockets.asyncio.client import connect

from corgi.client.topics.api import Topics
from corgi.gateway.limits import BODY_BYTES_MAX, JSON_DEPTH_MAX
from waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.asyncio(loop_scope="module")]
HOSTILE = 'a\r\n\r\ndata: forged\nid: 9\r\nSet-Cookie: x=1\x00\x1b[2J\u2028</script>"%2F/../é'


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def site() -> AsyncIterator[Site]:
    async with embedded_site() as running:
        yield running


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def other(site: Site) -> AsyncIterator[httpx.AsyncClient]:
    async with gateway_for(site.mq.servers) as (_, http):
        yield http


async def new_topic(site: Site, partitions: int = 2, **config: Any) -> str:
    """Create a topic, and return its path."""
    name = secrets.token_hex(4)
    response = await site.http.post("/v1/topics", json={"name": name, "partitions": partitions, "config": config})
    assert response.status_code == 201, response.text
    return f"/v1/topics/{name}"


async def publish(http: httpx.AsyncClient, topic: str, *pairs: tuple[str, str]) -> None:
    response = await http.post(f"{topic}/batch", json={"messages": [{"key": k, "value": v} for k, v in pairs]})
    assert response.status_code == 201, response.text


async def receive(http: httpx.AsyncClient, topic: str, **parameters: Any) -> list[dict[str, Any]]:
    response = await http.post(f"{topic}/receive", params={"group": "app", "limit": 10, **parameters})
    assert response.status_code == 200, response.text
    return response.json()["messages"]


async def settle(http: httpx.AsyncClient, topic: str, **body: Any) -> None:
    response = await http.post(f"{topic}/settle", json=body)
    assert response.status_code == 200, response.text


async def test_json_text_and_bytes_arrive_unchanged(site: Site) -> None:
    topic = await new_topic(site, 1)
    first = await site.http.post(f"{topic}/messages", params={"key": HOSTILE, "header": f"h:{HOSTILE}"}, json=[1])
    assert (first.status_code, first.json()) == (201, {"partition": 0, "offset": 0})
    await site.http.post(f"{topic}/messages", params={"key_base64": "/w=="}, content=b"\xff\x00")
    batch = [{"json": {"a": None}}, {"value": HOSTILE, "headers": {HOSTILE: None}}, {"partition": 7}, {"key": "gone"}]
    response = await site.http.post(f"{topic}/batch", json={"messages": batch})
    assert (response.status_code, response.json()["results"][2]["error"]["code"]) == (207, "unknown-partition")

    page = (await site.http.get(f"{topic}/messages", params={"limit": 2})).json()
    rest = (await site.http.get(f"{topic}/messages", params={"start": page["cursor"]})).json()
    place = ("topic", "partition", "offset", "timestamp")
    assert [{k: v for k, v in one.items() if k not in place} for one in page["messages"] + rest["messages"]] == [
        {"key": HOSTILE, "value": "[1]", "headers": {"h": HOSTILE, "content-type": "application/json"}},
        {"key_base64": "/w==", "value_base64": "/wA="},
        {"value": '{"a":null}'},
        {"value": HOSTILE, "headers": {HOSTILE: None}},
        {"key": "gone"},
    ]


async def stored(site: Site, topic: str, field: str) -> list[Any]:
    return [one.get(field) for one in (await site.http.get(f"{topic}/messages")).json()["messages"]]


async def test_gzip_and_byte_order_marks_are_accepted(site: Site) -> None:
    topic, mark = await new_topic(site, 1), "\ufeff"
    for path, kind, text in (
        ("messages", "application/json; charset=utf-8", f"{mark}[1]"),
        ("messages", "text/plain", f"{mark}text"),
        ("messages", "application/jsonl", "1\n2\n"),
        ("batch", "application/json", mark + '{"messages": [{"value": "flat"}]}'),
        ("batch", "Application/JSON", mark + '{"messages": [{"json": {}}]}'),
    ):
        headers = {"content-type": kind, "content-encoding": "gzip"}
        response = await site.http.post(f"{topic}/{path}", content=gzip.compress(text.encode()), headers=headers)
        assert response.status_code == 201, response.text
    invalid = await site.http.post(f"{topic}/messages", content=gzip.compress(b"text"), headers=headers)
    assert (problem(invalid), "text/plain" in invalid.json()["hint"]) == ((400, "invalid-argument"), True)
    large = gzip.compress(bytes(BODY_BYTES_MAX + 1), 1)
    for path in ("messages", "batch"):
        response = await site.http.post(f"{topic}/{path}", content=large, headers=headers)
        assert problem(response) == (413, "request-too-large")
    assert await stored(site, topic, "value") == ["[1]", f"{mark}text", "1\n2\n", "flat", "{}"]


async def test_webhook_keeps_its_headers(site: Site) -> None:
    topic = await new_topic(site, 1)
    kept = {"content-type": "application/cloudevents+json", "ce-id": "a%20b", "x-hub-signature": "sha256=1"}
    sent = {**kept, "x-other": "1"}
    await site.http.post(f"{topic}/messages?keep_header=X-Hub-*", content=b"{ }", headers=sent)
    assert problem(await site.http.post(f"{topic}/messages?keep_header=cookie")) == (400, "invalid-argument")
    assert await stored(site, topic, "headers") == [kept]


async def test_every_publish_keeps_the_trace_context(site: Site) -> None:
    topic = await new_topic(site, 1, queues=True, delays=True, priorities=2)
    trace = {"traceparent": f"00-{'1' * 32}-{'2' * 16}-01", "tracestate": "a=1"}
    own = {"traceparent": f"00-{'3' * 32}-{'4' * 16}-01"}
    for query, more in (("key=k", {}), ("priority=1", {}), ("key=k", {"idempotency-key": "once"})):
        await site.http.post(f"{topic}/messages?{query}", headers=trace | more)
    for message in ({"value": "v"}, {"json": 1}, {"headers": {"h": "v"}}, {"headers": own}):
        await site.http.post(f"{topic}/batch", json={"messages": [{"key": "k", **message}]}, headers=trace)
    await site.http.post(f"{topic}/messages?key=k")  # on the same connection
    end = (await site.http.get(f"{topic}/messages")).json()["cursor"]
    await site.http.post(f"{topic}/messages?key=k&delay=1ms", headers=trace)
    await site.http.get(f"{topic}/messages", params={"start": end, "wait": "30s"})
    found = [{name: one[name] for name in trace if name in (one or ())} for one in await stored(site, topic, "headers")]
    assert found == [*[trace] * 6, own, {}, trace]


@pytest.mark.parametrize("path", ["messages", "batch", "settle"])
@pytest.mark.parametrize("depth", [JSON_DEPTH_MAX + 1, 500_000])
async def test_deep_json_is_refused_with_the_limit(site: Site, path: str, depth: int) -> None:
    body = b'["\\\\", "\\"]]]", ' + b"[" * (depth - 1) + b"]" * depth
    response = await site.http.post(f"/v1/topics/t/{path}", content=body, headers={"content-type": "application/json"})
    assert problem(response) == (400, "invalid-argument")
    assert f"limit of {JSON_DEPTH_MAX}" in response.text


async def test_brackets_in_strings_are_not_nesting(site: Site) -> None:
    await publish(site.http, await new_topic(site), ("k", '"[' * 100), ("k", "\\[" * 30_000))


@pytest.mark.parametrize("path", ["messages", "batch"])
async def test_an_oversized_body_is_refused_before_it_is_sent(site: Site, path: str) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", site.running.port)
    writer.write(f"POST /v1/topics/t/{path} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {10**12}\r\n\r\n".encode())
    answer = await reader.read()
    writer.close()
    assert answer.startswith(b"HTTP/1.1 413")
    assert b"%d bytes" % BODY_BYTES_MAX in answer


async def test_a_hostile_name_stays_text_in_errors(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    for path in (f"/v1/topics/{quote(HOSTILE, safe='')}", f"/v1/groups/{quote(HOSTILE, safe='')}"):
        response = await site.http.get(path)
        assert problem(response)[1] in ("invalid-topic-name", "unknown-topic", "unknown-group")
        assert "set-cookie" not in response.headers
    assert not [record for record in caplog.records if "\n" in record.getMessage()]


async def test_stream_of_many_partitions_resumes_without_repeats(site: Site) -> None:
    topic = await new_topic(site, 65)
    sent = [(str(number), "value") for number in range(10)]
    await publish(site.http, topic, *sent)
    async with events_of(site.http, f"{topic}/stream?start=earliest") as events:
        ready, *seen = [await anext(events) for _ in range(5)]
    async with events_of(site.http, f"{topic}/stream", headers={"last-event-id": seen[-1].id or ready.id}) as events:
        await anext(events)
        seen += [await anext(events) for _ in range(6)]
    assert sorted([(event.data["key"], event.data["value"]) for event in seen]) == sent


async def test_a_stream_resumes_on_another_gateway_without_a_gap(site: Site, other: httpx.AsyncClient) -> None:
    topic = await new_topic(site, 3)
    sent = [(str(number), f"{number}{HOSTILE}") for number in range(20)]
    async with events_of(site.http, f"{topic}/stream") as events:
        assert (await anext(events)).name == "ready"
        await publish(site.http, topic, *sent[:10])
        seen = [await anext(events) for _ in range(4)]
    await publish(site.http, topic, *sent[10:15])
    async with events_of(other, f"{topic}/stream", headers={"last-event-id": seen[-1].id}) as events:
        await anext(events)
        await publish(site.http, topic, *sent[15:])
        seen += [await anext(events) for _ in range(16)]
        await site.http.delete(topic)
        assert (await anext(events)).data["code"] == "unknown-topic"
    assert sorted([(event.data["key"], event.data["value"]) for event in seen]) == sorted(sent)


async def test_a_cursor_never_skips_deleted_messages(site: Site) -> None:
    topic = await new_topic(site, 1)
    cursor = (await site.http.get(f"{topic}/messages")).json()["cursor"]
    poll = asyncio.create_task(site.http.get(f"{topic}/messages", params={"start": cursor, "wait": 30, "key": "b"}))
    await publish(site.http, topic, ("a", "1"), ("b", "2"))
    assert [one["value"] for one in (await poll).json()["messages"]] == ["2"]
    await site.mq.topics.trim(topic.rpartition("/")[2], {0: 2})
    assert problem(await site.http.get(f"{topic}/stream", params={"start": cursor})) == (410, "offset-out-of-range")


async def test_a_reader_that_accepts_nothing_is_disconnected(site: Site) -> None:
    topic = await new_topic(site, 1)
    await site.mq.publish_many(topic.rpartition("/")[2], [b"\x01" * 100_000] * 30)  # 18 MB as JSON
    async with gateway_for(site.mq.servers, slow_reader_s=0.2) as (running, _):
        with socket.socket() as slow:
            slow.connect(("127.0.0.1", running.port))
            slow.sendall(f"GET {topic}/stream?start=earliest HTTP/1.1\r\nhost: localhost\r\n\r\n".encode())
            assert await asyncio.to_thread(slow.recv, 12) == b"HTTP/1.1 200"
            await eventually(lambda: not running.gateway.streams)
        assert len(running.gateway.feeds) == 0


async def test_an_ack_through_another_gateway_frees_the_queue(site: Site, other: httpx.AsyncClient) -> None:
    topic = await new_topic(site, queues=True)
    await publish(site.http, topic, ("a", "1"), ("a", "2"))
    (first,) = await receive(site.http, topic, lease="1h")
    assert await receive(other, topic, wait=0) == []
    await settle(other, topic, ack=[first["receipt"]])
    (second,) = await receive(other, topic)
    assert (first["value"], second["value"], second["attempt"]) == ("1", "2", 1)
    partial = await site.http.post(f"{topic}/settle", json={"ack": ["junk", second["receipt"]]})
    assert (partial.status_code, partial.json()["settled"]) == (207, 1)
    assert (await site.http.get(f"{topic}/queues/longest", params={"group": "app"})).json()["total"] == 0


async def test_failures_end_as_dead_letters_that_can_be_retried(site: Site, other: httpx.AsyncClient) -> None:
    topic, group = await new_topic(site, 1, queues=True), {"group": "app"}
    await publish(site.http, topic, ("a", "poison"))
    await receive(site.http, topic, lease="100ms", attempts=2)
    (again,) = await receive(other, topic, attempts=2)
    assert again["attempt"] == 2
    await settle(site.http, topic, retry=[{"receipt": again["receipt"], "reason": HOSTILE}])
    await publish(site.http, topic, ("b", "bad"))
    (bad,) = await receive(other, topic)
    for _ in range(2):  # a repeated request must not write a second letter
        await settle(site.http, topic, reject=[{"receipt": bad["receipt"]}])

    first = (await site.http.get(f"{topic}/dead-letters", params={**group, "limit": 1})).json()
    second = (await site.http.get(f"{topic}/dead-letters", params={**group, "after": first["next"]})).json()
    assert [(one["value"], one["error"]) for one in first["items"] + second["items"]] == [
        ("poison", HOSTILE),
        ("bad", "rejected"),
    ]
    (trace,) = (await site.http.get(f"{topic}/traces", params={"at": "0-0"})).json()["items"]
    assert {"failed", "dead"} <= {event["kind"] for event in trace["events"]}
    resolution = {"action": "retry", "ids": [second["items"][0]["id"]]}
    assert (await site.http.post(f"{topic}/dead-letters/resolve", params=group, json=resolution)).json()[
        "resolved"
    ] == 1
    assert [one["value"] for one in await receive(other, topic)] == ["bad"]
    assert first["items"][0]["traceback"] == ""
    for letter, dropped in ((second["items"][0], 0), (first["items"][0], 1)):
        resolution = {"action": "drop", "error_kind": letter["error_kind"]}
        done = await site.http.post(f"{topic}/dead-letters/resolve", params=group, json=resolution)
        assert done.json()["resolved"] == dropped


async def test_a_lease_outlasts_a_gateway_that_stops(site: Site) -> None:
    topic = await new_topic(site, queues=True)
    await publish(site.http, topic, ("a", "1"), ("a", "2"))
    async with gateway_for(site.mq.servers) as (_, leaving):
        (first,) = await receive(leaving, topic, lease="1h")
    assert await receive(site.http, topic, wait=0) == []
    await settle(site.http, topic, ack=[first["receipt"]])
    assert [one["value"] for one in await receive(site.http, topic)] == ["2"]


@pytest.mark.parametrize("source", ["poll", "stream"])
async def test_any_gateway_extends_and_shortens_a_lease(site: Site, other: httpx.AsyncClient, source: str) -> None:
    for lease_s in (1, 4, 16):  # the shortest lease that this machine can extend before it ends
        topic = await new_topic(site, queues=True)
        queue = {"group": "app", "key": "a", "lease": f"{lease_s}s"}
        await publish(site.http, topic, ("a", "1"))
        began = time.monotonic()
        async with contextlib.AsyncExitStack() as stack:
            if source == "poll":
                [message] = await receive(site.http, topic, **queue)
            else:
                events = await stack.enter_async_context(events_of(site.http, f"{topic}/queue/stream", params=queue))
                _, message = await anext(events), (await anext(events)).data
            extension = {"receipt": message["receipt"], "lease": "1h"}
            extended = await other.post(f"{topic}/settle", json={"extend": [extension]})
        if time.monotonic() - began < lease_s:
            break
    assert extended.json() == {"settled": 1, "failed": []}
    assert await receive(site.http, topic, wait=f"{lease_s * 1000 + 500}ms") == []
    await settle(other, topic, extend=[{"receipt": message["receipt"], "lease": "0"}])
    assert [one["attempt"] for one in await receive(site.http, topic)] == [2]
    stale = await other.post(f"{topic}/settle", json={"ack": [message["receipt"]]})
    assert (stale.status_code, stale.json()["code"]) == (409, "not-delivered")


async def test_a_queue_stream_resumes_at_the_first_unacknowledged_message(site: Site, other: httpx.AsyncClient) -> None:
    topic, queue = await new_topic(site, queues=True), {"group": "app", "key": HOSTILE, "prefetch": 2}
    await publish(site.http, topic, (HOSTILE, "1"), ("other", "x"), (HOSTILE, "2"), (HOSTILE, "3"))
    async with events_of(site.http, f"{topic}/queue/stream", params=queue) as events:
        _, first, _ = [await anext(events) for _ in range(3)]
        await settle(other, topic, ack=[first.data["receipt"]])
        assert (await anext(events)).data["value"] == "3"
    async with events_of(other, f"{topic}/queue/stream", params=queue) as events:
        assert [(await anext(events)).data.get("value") for _ in range(3)] == [None, "2", "3"]
        async with events_of(site.http, f"{topic}/queue/stream", params=queue):
            assert (await anext(events)).data["code"] == "consumer-fenced"


async def test_a_websocket_delivers_each_queue_in_order(site: Site) -> None:
    topic = await new_topic(site, queues=True)
    await publish(site.http, topic, *[(key, str(number)) for number in range(5) for key in "abc"])
    seen: dict[str, list[str]] = {}
    async with connect(f"ws://127.0.0.1:{site.running.port}{topic}/socket?group=app", proxy=None) as ws:
        settled = 0
        while settled < 15:
            frame = json.loads(await ws.recv())
            settled += frame.get("result", {}).get("settled", 0)
            if messages := frame.get("messages"):
                assert len({one["key"] for one in messages}) == len(messages)
                for one in messages:
                    seen.setdefault(one["key"], []).append(one["value"])
                await ws.send(json.dumps({"ack": [one["receipt"] for one in messages]}))
        await ws.send("[" * 1_000)
        assert json.loads(await ws.recv())["problem"]["code"] == "invalid-argument"
        with contextlib.suppress(Exception):
            await ws.recv()
    assert (seen, ws.close_code) == ({key: list("01234") for key in "abc"}, 4400)


@pytest.mark.parametrize("protocol", ["websocket", "poll"])
async def test_consumers_follow_key_concurrency(site: Site, protocol: str) -> None:
    topic = await new_topic(site, 1, queues=True)
    await site.mq.queues.configure(topic.rpartition("/")[2], group="app", key_concurrency=3)
    await publish(site.http, topic, *[("k", str(number)) for number in range(4)])
    messages: list[dict[str, Any]] = []
    async with contextlib.AsyncExitStack() as stack:
        if protocol == "websocket":
            url = f"ws://127.0.0.1:{site.running.port}{topic}/socket?group=app"
            ws = await stack.enter_async_context(connect(url, proxy=None))
            while len(messages) < 3:
                messages += json.loads(await ws.recv()).get("messages", [])
        else:
            messages = await receive(site.http, topic, lease="1h")
        assert [one["value"] for one in messages] == ["0", "1", "2"]
        assert await receive(site.http, topic, wait="0s") == []


async def test_a_delayed_message_can_be_listed_and_cancelled(site: Site) -> None:
    topic = await new_topic(site, delays=True)
    only = {"topic": topic.rpartition("/")[2]}
    timer = (await site.http.post(f"{topic}/messages", params={"delay": "1h"}, content="x")).json()["timer"]
    assert [one["id"] for one in (await site.http.get("/v1/timers", params=only)).json()["items"]] == [timer]
    assert (await site.http.delete(f"/v1/timers/{quote(timer, safe='')}")).status_code == 204
    assert (await site.http.get("/v1/timers", params=only)).json()["total"] == 0


async def test_a_paused_group_receives_nothing_and_then_the_highest_priority(site: Site) -> None:
    topic, group = await new_topic(site, 1, queues=True, priorities=3), {"group": "app"}
    assert (await site.http.put(f"{topic}/queues/group", params=group)).status_code == 204
    assert (await site.http.post(f"{topic}/queues/pause", params=group)).status_code == 204
    for priority in (0, 2, 1):
        await site.http.post(f"{topic}/messages", params={"priority": priority}, content=str(priority))
    assert await receive(site.http, topic, wait=0) == []
    assert (await site.http.get(f"{topic}/queues/stats", params=group)).json()["ready"] == 3
    await site.http.post(f"{topic}/queues/resume", params=group)
    for expected in "21":
        (message,) = await receive(site.http, topic, limit=1)
        assert message["value"] == expected
        await settle(site.http, topic, ack=[message["receipt"]])
    assert (await site.http.post(f"{topic}/queues/purge", params=group | {"key": "a"})).status_code == 400
    assert (await site.http.post(f"{topic}/queues/purge", params=group)).json() == {"purged": 1}


@pytest.mark.parametrize(
    ("plain", "same"), [({"key": "a"}, {"key_base64": "YQ=="}), ({"partition": 0}, {"partition": 0})]
)
async def test_batch_keeps_its_order_with_and_without_dedup_ids(site: Site, plain: dict, same: dict) -> None:
    topic = await new_topic(site, 1)
    keys = (plain, same | {"dedup_id": "1"}, plain, plain | {"dedup_id": "3"})
    response = await site.http.post(f"{topic}/batch", json={"messages": [{"value": "x", **key} for key in keys]})
    assert [one["offset"] for one in response.json()["results"]] == [0, 1, 2, 3]


async def test_an_idempotency_key_makes_a_retry_safe(site: Site, other: httpx.AsyncClient) -> None:
    topic, headers = await new_topic(site), {"idempotency-key": "order-1"}
    batch = {"messages": [{"value": "b"}, {"value": "c"}]}
    for http, duplicate in ((site.http, None), (other, True)):
        one = (await http.post(f"{topic}/messages", content="a", headers=headers)).json()
        many = (await http.post(f"{topic}/batch", json=batch, headers=headers)).json()["results"]
        assert [result.get("duplicate") for result in (one, *many)] == [duplicate] * 3
    assert sorted([one["value"] for one in (await other.get(f"{topic}/messages")).json()["messages"]]) == list("abc")


async def test_an_idempotency_key_applies_to_one_key(site: Site) -> None:
    url, headers = f"{await new_topic(site, partitions=1)}/messages", {"idempotency-key": "1"}
    replies = [await site.http.post(f"{url}?key={key}", content="a", headers=headers) for key in ("ada", "bob", "ada")]
    assert [reply.json().get("duplicate") for reply in replies] == [None, None, True]


async def test_a_schedule_can_be_put_listed_and_deleted(site: Site) -> None:
    topic = await new_topic(site, delays=True)
    created = await site.http.put(f"{topic}/schedules/leap-day", json={"cron": "0 0 29 2 *", "value": "x"})
    assert (await site.http.get("/v1/schedules")).json()["items"] == [created.json()]
    assert (await site.http.delete(f"{topic}/schedules/leap-day")).status_code == 204
    assert problem(await site.http.delete(f"{topic}/schedules/leap-day")) == (404, "unknown-schedule")


async def test_pages_cover_a_list_once(site: Site) -> None:
    for _ in range(3):
        await new_topic(site)
    names = [one["name"] for one in await pages_of(site.http, "/v1/topics", limit=2)]
    assert names == [topic.name for topic in await site.mq.topics.list()]
    assert [one["node"] for one in (await site.http.get("/v1/nodes")).json()["items"]] == [1]
    assert (await site.http.get("/v1/status")).json()["cluster"] == site.mq.cluster
    assert "/v1/topics/{topic}/receive" in (await site.http.get("/openapi.json")).json()["paths"]


@pytest.mark.parametrize("limit", [1, 4, 100])
async def test_pages_cover_queues_and_traces_once(site: Site, limit: int) -> None:
    topic, lengths = await new_topic(site, 3, queues=True), {f"key-{number}": 1 + number % 3 for number in range(11)}
    await publish(site.http, topic, *[(key, f"{key} {at}") for key, length in lengths.items() for at in range(length)])
    queues = await pages_of(site.http, f"{topic}/queues", group="app", limit=limit)
    assert sorted([(one["key"], one["length"]) for one in queues]) == sorted(lengths.items())
    values = [one["message"]["value"] for one in await pages_of(site.http, f"{topic}/traces", limit=limit)]
    assert len(values) == len(set(values)) == sum(lengths.values())
    traces = await pages_of(site.http, f"{topic}/traces", key="key-2", limit=limit)
    assert [one["message"]["value"] for one in traces] == ["key-2 2", "key-2 1", "key-2 0"]


async def test_pages_cover_timers_with_equal_due_times_although_some_are_cancelled(site: Site) -> None:
    topic, due = await new_topic(site, delays=True), 4_000_000_000_000
    batch = {"messages": [{"value": "x", "deliver_at": due + number % 2} for number in range(9)]}
    ids = [one["timer"] for one in (await site.http.post(f"{topic}/batch", json=batch)).json()["results"]]
    only = {"topic": topic.rpartition("/")[2], "limit": 2}
    first = (await site.http.get("/v1/timers", params=only)).json()
    await site.mq.timers.cancel(first["items"][-1]["id"])
    timers = first["items"] + await pages_of(site.http, "/v1/timers", after=first["next"], **only)
    assert sorted([one["id"] for one in timers]) == sorted(ids)
    assert [one["due"] - due for one in timers] == [0] * 5 + [1] * 4


@pytest.mark.parametrize("path", ["/v1/timers", "/v1/audit", "/v1/topics/t/traces", "/v1/topics/t/queues"])
async def test_a_malformed_page_position_is_refused(site: Site, path: str) -> None:
    assert problem(await site.http.get(path, params={"group": "app", "after": "1-x"})) == (400, "invalid-argument")


async def test_limits_are_set_kept_and_removed(site: Site) -> None:
    topic, group = await new_topic(site, 1, queues=True), {"group": "app"}
    path = f"{topic}/queues/controls"
    await site.http.patch(path, params=group, json={"concurrency": 2, "key_rate": "5/s"})
    assert problem(await site.http.patch(path, params=group, json={"rate": "fast"})) == (400, "invalid-argument")
    await site.http.patch(path, params=group, json={"key_rate": None})
    await site.http.post(f"{topic}/queues/pause", params={**group, "key_base64": "/w=="})
    controls = (await site.http.get(path, params=group)).json()
    assert (controls["concurrency"], controls["key_rate"], controls["paused_keys_base64"]) == (2, None, ["/w=="])
    await publish(site.http, topic, *[(key, "x") for key in "abc"])
    held = await receive(site.http, topic, lease="1h")
    while len(held) < 2:
        held += await receive(site.http, topic, lease="1h")
    assert (len(held), await receive(site.http, topic, wait=0)) == (2, [])


@pytest.mark.parametrize(("outcome", "following"), [("ack", ("2", 1)), ("retry", ("1", 2))])
async def test_a_stream_continues_after_a_settlement_that_it_missed(
    site: Site, other: httpx.AsyncClient, monkeypatch: pytest.MonkeyPatch, outcome: str, following: tuple[str, int]
) -> None:
    topic, queue = await new_topic(site, queues=True), {"group": "app", "key": "a", "prefetch": 1, "lease": "1h"}
    await publish(site.http, topic, ("a", "1"), ("a", "2"))
    async with (
        events_of(site.http, f"{topic}/queue/stream", params=queue) as events,
        site.running.gateway.pool.lease() as mq,
    ):
        _, first = await anext(events), await anext(events)
        receipt = first.data["receipt"]
        with monkeypatch.context() as patch:
            patch.setattr(mq._shell.core.queue_workers, "pushed", lambda *_: None)
            await settle(
                other, topic, **{outcome: [receipt if outcome == "ack" else {"receipt": receipt, "delay": "0"}]}
            )
            for link in list(mq._shell.core.routing.links.values()):
                link.close()
        message = (await anext(events)).data
    assert (message["value"], message["attempt"]) == following


async def test_read_from_earliest_follows_the_log_start(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    topic = await new_topic(site, partitions=1)
    for value in "abc":
        await publish(site.http, topic, ("k", value))
    fetch = Topics.fetch

    async def overtaken(*arguments: Any, **named: Any) -> Any:
        await site.mq.topics.trim(topic.rpartition("/")[2], {0: 2})
        return await fetch(*arguments, **named)

    monkeypatch.setattr(Topics, "fetch", overtaken)
    response = await site.http.get(f"{topic}/messages", params={"start": "earliest"})
    assert [message["offset"] for message in response.json()["messages"]] == [2]
