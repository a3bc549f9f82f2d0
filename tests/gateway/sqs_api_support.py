"""Helpers for the tests of the SQS API against one node."""

from collections.abc import Iterator
from typing import Any

import httpx
import pytest
from sqs_support import Queue, Site, redrive_to, threaded_site

from waiting import PATIENCE_S, eventually_sync

MARKUP = "a\r\n\t<b>&amp;]]></Body><!--\"' é\U0001f415 "

TRACE = "Root=1-00000001-000000000000000000000002;Sampled=1"

TYPED = {
    "text": {"DataType": "String", "StringValue": MARKUP},
    "trace.id": {"DataType": "Number.int", "StringValue": "-12.5e3"},
    "trace.raw": {"DataType": "Binary.gif", "BinaryValue": b"\x00\xff"},
    "readable": {"DataType": "Binary", "BinaryValue": b"abc"},
}


@pytest.fixture(name="site", scope="module")
def site_fixture() -> Iterator[Site]:
    with threaded_site() as running:
        yield running


@pytest.fixture(name="other", scope="module")
def other_fixture(site: Site) -> Any:
    """A client of a second gateway."""
    return site.client(site.gateway().url)


@pytest.fixture(name="http", scope="module")
def http_fixture(site: Site) -> Iterator[httpx.Client]:
    with httpx.Client(base_url=site.url, timeout=PATIENCE_S, trust_env=False, verify=False) as client:
        yield client


@pytest.fixture(name="refusing", scope="module")
def refusing_fixture(site: Site) -> dict[bool, Queue]:
    """A standard and a FIFO queue, for requests that must store nothing."""
    return {fifo: site.queue(fifo=fifo, MaximumMessageSize=2048) for fifo in (False, True)}


def entries(member: str, values: list[Any], **more: Any) -> list[dict[str, Any]]:
    return [{"Id": str(number), member: value, **more} for number, value in enumerate(values)]


def dead_lettered(site: Site, count: int, *, fifo: bool = False) -> tuple[Queue, Queue, list[dict[str, Any]]]:
    """Return a queue, its dead-letter queue, and the results of sending the messages that are now in there."""
    dead = site.queue(fifo=fifo)
    queue = site.queue(fifo=fifo, RedrivePolicy=redrive_to(dead))
    sent = [queue.send(str(number), "g" if fifo else None, MessageAttributes=TYPED) for number in range(count)]
    exhaust(queue, dead, count)
    return queue, dead, sent


def exhaust(queue: Queue, dead: Queue, count: int) -> None:
    """Receive from a queue until its dead-letter queue has this many messages."""
    eventually_sync(lambda: not queue.receive(VisibilityTimeout=0) and dead.counts()[0] == count)


def task_of(site: Site, dead: Queue, status: str) -> dict[str, Any]:
    def newest() -> dict[str, Any]:
        return site.sqs.list_message_move_tasks(SourceArn=dead.arn)["Results"][0]

    eventually_sync(lambda: newest()["Status"] == status)
    return newest()
