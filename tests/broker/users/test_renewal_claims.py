"""Gateways that reach different nodes agree on which of them renews a console session."""

import pytest

from corgi.base.auth.providers import OutsideIdentity
from corgi.broker.service.futures import Future
from corgi.broker.users import renewal_claims
from corgi.wire.user_messages import ClaimRenewal
from fake_connection import Connection
from memory_cluster import Cluster

STEP_S = 0.03


def verify(_token):
    result = Future()
    result.resolve(OutsideIdentity("oidc:corp:user:ada", (), "", 0, 1))
    return result


@pytest.fixture
def cluster():
    cluster = Cluster(nodes=3, groups=1, rise_after_s=0.0)
    for node in cluster.nodes.values():
        node.services.users.authority.verify = verify
    cluster.run(3.0, STEP_S)  # until the newest feature level is active
    return cluster


def claim(cluster, *numbers, session=b"session", hold_ms=1_000):
    """Let a gateway at each of these nodes claim at once. Return those that are granted the claim."""
    connections = {number: Connection() for number in numbers}
    for number, connection in connections.items():
        request = ClaimRenewal(b"token", session, b"gateway %d" % number, hold_ms)
        cluster.nodes[number].client_request(connection, 1, request, memoryview(b""))
    cluster.run(0.2, STEP_S)
    return [number for number, connection in connections.items() if connection.replies[-1].granted]


def test_one_gateway_has_the_claim_until_it_ends(cluster):
    [winner] = claim(cluster, 1, 2, 3)
    assert claim(cluster, 1, 2, 3) == [winner]
    other = winner % 3 + 1
    assert claim(cluster, other, session=b"another") == [other]
    cluster.run(1.0, STEP_S)
    assert claim(cluster, other, hold_ms=0) == [other]
    assert claim(cluster, winner) == [winner]


def test_full_table_forgets_its_oldest_claim(cluster, monkeypatch):
    monkeypatch.setattr(renewal_claims, "CLAIMS_MAX", 2)
    for session in (b"a", b"b", b"c"):
        claim(cluster, 1, session=session, hold_ms=60_000)
    assert [claim(cluster, 2, session=session) for session in (b"b", b"a")] == [[], [2]]
