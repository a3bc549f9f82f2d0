"""Which cluster a later client may connect to, and the addresses that it gets."""

import asyncio

import msgspec
import pytest

from corgi import CorgiError
from corgi.client.core.links import Address
from corgi.client.core.routing import Routing
from corgi.client.transport import known_nodes
from corgi.client.worker.messages import REPORT_DECODER, Report

FIRST, SECOND, ALIAS = Address("first", 1), Address("::2", 2), Address("alias", 3)


@pytest.fixture(autouse=True)
def new_process(monkeypatch):
    monkeypatch.setattr(known_nodes, "_table", {})


def see(configured, *nodes, cluster="ours"):
    routing = Routing()
    routing.cluster, routing.addresses = cluster, dict(enumerate(nodes, 1))
    known_nodes.record([configured], routing)


async def reached(configured, *outcomes):
    """Return the result, given each attempt's error code. None is a success, and "silent" never ends."""
    remaining = list(outcomes)

    async def attempt(known):
        outcome = remaining.pop(0)
        if outcome == "silent":
            await asyncio.Event().wait()
        if outcome is not None:
            raise CorgiError(outcome)
        return "configured" if known is None else "remembered"

    try:
        return await known_nodes.follow([configured], attempt)
    except CorgiError as error:
        return error.code
    finally:
        assert not remaining


@pytest.mark.parametrize("configured", [FIRST, ALIAS])
async def test_remembered_nodes_are_only_a_fallback(configured):
    see(configured, FIRST, SECOND)
    assert await reached(configured, None) == "configured"
    assert await reached(configured, "unreachable", None) == "remembered"
    assert await reached(configured, "unreachable", "wrong-cluster") == "unreachable"
    assert await reached(configured, "tls-failed") == "tls-failed"
    assert await reached(configured, "authentication-failed") == "authentication-failed"


async def test_address_that_the_cluster_has_given_up_gets_a_head_start(monkeypatch):
    monkeypatch.setattr(known_nodes, "HEAD_START_S", 0)
    see(FIRST, FIRST)
    see(FIRST, SECOND)
    assert await reached(FIRST, None) == "configured"
    assert await reached(FIRST, "silent", None) == "remembered"
    assert await reached(FIRST, "tls-failed", None) == "remembered"
    assert await reached(FIRST, "silent", "wrong-cluster", None) == "configured"


async def test_outage_gets_no_second_attempt_at_the_same_addresses():
    see(FIRST, FIRST)
    assert await reached(FIRST, "unreachable") == "unreachable"


def test_history_of_an_address_ends_with_its_cluster():
    see(FIRST, FIRST)
    see(FIRST, SECOND, cluster="another")
    assert not known_nodes.lookup([FIRST]).has_moved


def test_worker_reports_the_table_unchanged():
    see(FIRST, FIRST)
    see(FIRST, SECOND)
    report = REPORT_DECODER.decode(msgspec.json.encode(Report(known=known_nodes.export())))
    assert report.known == [known_nodes.lookup([FIRST])]
    assert report.known[0].has_moved
