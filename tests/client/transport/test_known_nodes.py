"""Which cluster a later client may connect to, and the addresses that it gets."""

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


async def reached(configured, code):
    """Return the outcome if the attempt at the known cluster fails with this code."""

    async def attempt(known):
        if known is not None:
            raise CorgiError(code)
        return "any cluster"

    try:
        return await known_nodes.follow([configured], attempt)
    except CorgiError as error:
        return error.code


@pytest.mark.parametrize("configured", [FIRST, ALIAS])
async def test_cluster_that_replaces_a_lost_one_at_its_address_is_accepted(configured):
    see(configured, FIRST, SECOND)
    assert await reached(configured, "wrong-cluster") == "any cluster"


async def test_address_that_the_cluster_has_given_up_leads_to_no_other_cluster():
    see(FIRST, FIRST)
    see(FIRST, SECOND)
    assert await reached(FIRST, "wrong-cluster") == "unreachable"
    assert await reached(FIRST, "tls-failed") == "tls-failed"


@pytest.mark.parametrize("code", ["unreachable", "authentication-failed"])
async def test_outage_or_refused_login_gets_no_second_attempt(code):
    see(FIRST, FIRST)
    assert await reached(FIRST, code) == code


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
