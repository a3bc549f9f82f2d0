"""Requests leave no values in reference cycles. A gateway collects garbage rarely, and counts objects, not bytes."""

import asyncio
import contextlib

import httpx
import pytest
from sqs_api_support import site_fixture  # noqa: F401 - a fixture

import corgi
from corgi.gateway.feeds import Feed
from cycles import copies_in_cycles
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long
TEXT = "a value of a user"
LARGE = TEXT * 100


def sqs(http, action, **members):
    body = httpx.Request("POST", "/", json=members).content
    headers = {"x-amz-target": f"AmazonSQS.{action}", "content-type": "application/x-amz-json-1.0"}
    return post(http, "/", body, headers)


def post(http, path, body, headers=None):
    """Send the body in pieces, so that the test's own client keeps no copy of the text."""
    return http.post(path, content=iter(bytearray([byte]) for byte in body), headers=headers).status_code


def test_refused_requests_leave_no_values(site):
    plain, fifo = site.queue(), site.queue(fifo=True)
    site.run(site.mq.topics.create("small", max_batch_bytes=1024))
    entries = [{"Id": "bad", "MessageBody": TEXT + "\0"}, {"Id": "good", "MessageBody": TEXT}]
    batch = b'{"messages": [{"value": "%b"}, {"value": "short"}]}' % LARGE.encode()
    with copies_in_cycles(TEXT) as copies, httpx.Client(base_url=site.url, timeout=PATIENCE_S) as http:
        statuses = [
            sqs(http, "SendMessage", QueueUrl=plain.url + "x", MessageBody=TEXT),
            sqs(http, "SendMessage", QueueUrl=plain.url, MessageBody=TEXT + "\0"),
            sqs(http, "SendMessage", QueueUrl=fifo.url, MessageBody=TEXT),
            sqs(http, "SendMessageBatch", QueueUrl=plain.url, Entries=entries),
            post(http, "/v1/topics/absent/messages", TEXT.encode()),
            post(http, "/v1/topics/small/messages", LARGE.encode()),
            post(http, "/v1/topics/small/batch", batch, {"content-type": "application/json"}),
        ]
        site.run(asyncio.sleep(0))
    assert (statuses, copies) == ([400, 400, 400, 200, 404, 413, 207], [])


def test_failed_publishes_leave_no_values(site):
    text = "a value that is refused"

    async def publish():
        with contextlib.suppress(corgi.CorgiError):
            await site.mq.publish("absent", text.encode())
        with contextlib.suppress(corgi.CorgiError):
            await site.mq.publish("tiny", text.encode() * 100)
        assert (await site.mq.publish_many("tiny", [(None, text.encode() * 100)], return_errors=True)).errors

    site.run(site.mq.topics.create("tiny", max_batch_bytes=1024))
    with copies_in_cycles(text) as copies:
        site.run(publish())
    assert copies == []


def test_closed_consumers_leave_no_values(site):
    text = "a value that is not read"

    async def consume():
        async with site.mq.subscribe("unread", start="earliest") as subscription:
            await eventually(lambda: len(subscription._core))
        async with site.mq.receiver("unread", group="workers") as receiver:
            await receiver.receive(1)

    site.run(site.mq.topics.create("unread", queues=True))
    site.run(site.mq.publish("unread", text, key="ada"))
    with copies_in_cycles(text) as copies:
        site.run(consume())
        site.run(site.mq.topics.list())
    assert copies == []


def test_closed_feed_leaves_no_values(site):
    text = "a value that is streamed"

    async def follow():
        feed = Feed(site.mq, "events")
        await feed.subscription.ready()
        await site.mq.publish("events", text)
        await eventually(lambda: feed.ends)
        feed.close()

    site.run(site.mq.topics.create("events"))
    with copies_in_cycles(text) as copies:
        site.run(follow())
        site.run(site.mq.topics.list())  # a round trip, in which the feed's task ends
    assert copies == []
