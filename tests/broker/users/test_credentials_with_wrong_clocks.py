"""Tokens and certificates expire by the cluster's date."""

import pytest
from users_support import REQUIRED, Client, started, token

from corgi.wire import user_messages as u

SECRET = b"s" * 32
HOUR_MS = 3_600_000


@pytest.fixture
def cluster():
    """A cluster with a token that is valid for an hour."""
    cluster = started()
    admin = Client(cluster, 1, "admin")
    admin.add("app")
    assert not admin.change(token(SECRET))
    return cluster


def restart(cluster, node, wrong_ms):
    if node in cluster.nodes:
        cluster.kill(node)
    cluster.wrong_ms[node] = wrong_ms
    cluster.start(node).services.users.authority.configure(REQUIRED)
    cluster.run(1.0, 0.01)


def log_in(cluster, node):
    client = Client(cluster, node)
    client.ask(u.Login(u.TOKEN, SECRET))
    return client


def refusal(client):
    return client.error.code if client.error else ""


@pytest.mark.parametrize("wrong_ms", [-24 * HOUR_MS, 24 * HOUR_MS])
def test_token_expires_on_time_on_a_node_with_a_wrong_clock(cluster, wrong_ms):
    cluster.kill(3)
    restart(cluster, 2, wrong_ms)
    connected = log_in(cluster, 2)
    cluster.clock.time += 3590
    cluster.run(1.0, 0.01)
    assert [refusal(connected), refusal(log_in(cluster, 2))] == ["", ""]
    cluster.run(10.0, 0.05)
    assert [refusal(connected), refusal(log_in(cluster, 2))] == ["authentication-failed"] * 2


def test_node_without_a_date_neither_accepts_nor_creates_tokens(cluster):
    cluster.kill(3)
    cluster.kill(2)
    restart(cluster, 1, 0)
    restart(cluster, 2, 24 * HOUR_MS)
    assert refusal(log_in(cluster, 1)) == "unsettled"
    assert Client(cluster, 1, "admin").change(token(b"t" * 32)) == "unsettled"
    restart(cluster, 3, 0)
    assert refusal(log_in(cluster, 1)) == ""


@pytest.mark.parametrize(("isolated", "expected"), [(False, ""), (True, "unsettled")])
def test_connection_outlasts_a_clock_step_only_if_peers_confirm_the_date(cluster, isolated, expected):
    restart(cluster, 2, 0)
    connected = log_in(cluster, 2)
    for other in (1, 3) if isolated else ():
        cluster.partition(2, other)
    cluster.nodes[2].clock._wrong_ms = 2 * HOUR_MS
    cluster.run(2.0, 0.01)
    assert refusal(connected) == expected


def test_expired_certificate_is_refused_by_a_node_with_a_slow_clock(cluster):
    restart(cluster, 2, -24 * HOUR_MS)
    now_ms = cluster.clock.wall_ms()
    assert refusal(Client(cluster, 2, "app", expires_ms=now_ms + HOUR_MS)) == ""
    assert refusal(Client(cluster, 2, "app", expires_ms=now_ms - HOUR_MS)) == "authentication-failed"
