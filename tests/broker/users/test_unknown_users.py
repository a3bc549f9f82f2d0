"""A node whose copy of the user directory may be stale refuses nobody permanently, and admits nobody new."""

import pytest
from users_support import REQUIRED, Client, started, token

from corgi.base.auth.certificate_times import CertificateTimes
from corgi.base.auth.credentials import ITERATIONS_MIN, SCRAM_SHA_256, Derivation, credential_of
from corgi.base.auth.directory import Edit
from corgi.base.auth.scram_client import ScramClient
from corgi.base.auth.security import Security
from corgi.base.errors import CorgiError
from corgi.base.ids import NodeId
from corgi.broker.node.node import Node
from corgi.wire import messages as m
from corgi.wire import user_messages as u
from memory_cluster import Cluster

ONE, TWO, THREE = NodeId(1), NodeId(2), NodeId(3)
PASSWORD, TOKEN = b"a password", b"corgi_a token"
CREDENTIAL = str(credential_of(Derivation(SCRAM_SHA_256, PASSWORD, b"salt" * 4, ITERATIONS_MIN)))
SECURITY = Security(native="required", metrics="required", first_admin=REQUIRED.first_admin)


def with_uninformed_node(state: str) -> Cluster:
    """Return a cluster whose node 3 has not heard that the user "app" was added."""
    cluster = started(security=SECURITY)
    admin = Client(cluster, 1, "admin")
    admin.add("reader")
    copy = cluster.nodes[THREE].services.users.copy.directory
    cluster.partition(ONE, THREE)
    cluster.partition(TWO, THREE)
    assert not admin.change(Edit("add-user", "app", credentials=(CREDENTIAL,)))
    assert not admin.change(token(TOKEN))
    if state != "cut off":
        cluster.kill(THREE)
        node = cluster.start(THREE, wiped=state == "empty", recovering=state == "empty")
        node.services.users.authority.configure(SECURITY)
        if state == "restarted":
            node.services.users.copy.restore(copy)
    cluster.run(0.5)
    return cluster


def heal(cluster: Cluster) -> None:
    cluster.heal(ONE, THREE)
    cluster.heal(TWO, THREE)
    cluster.run(2.0)


def outcome(client: Client) -> str:
    return client.error.code if client.error else client.guard.caller.principal.user


def challenged(client: Client, user: str, password: bytes) -> u.Login:
    scram = ScramClient(user, password, "nonce", Derivation.run)
    reply = client.ask(u.Login(u.SCRAM, scram.first()))
    return u.Login(u.SCRAM, scram.final(reply.mechanism, reply.data))


def logins(cluster: Cluster, user: str, password: bytes, secret: bytes) -> set[str]:
    """Return the outcomes of logging in to node 3 with a password, a token and a certificate."""
    by_password, by_token, by_certificate = Client(cluster, 3), Client(cluster, 3), Client(cluster, 3, user)
    by_password.ask(challenged(by_password, user, password))
    by_token.ask(u.Login(u.TOKEN, secret))
    by_certificate.ask(u.WhoAmI())
    return set(map(outcome, (by_password, by_token, by_certificate)))


def scrape(node: Node, secret: bytes) -> bool | None:
    return node.services.users.may_scrape(secret, "", "192.0.2.1", CertificateTimes())


def test_an_empty_peer_confirms_no_directory() -> None:
    cluster = with_uninformed_node("cut off")
    cluster.partition(ONE, TWO)
    cluster.kill(TWO)
    cluster.start(TWO, wiped=True, recovering=True).services.users.authority.configure(SECURITY)
    cluster.partition(ONE, TWO)
    cluster.heal(TWO, THREE)
    cluster.run(1.0)
    assert logins(cluster, "app", PASSWORD, TOKEN) == {"unsettled"}


@pytest.mark.parametrize("state", ["empty", "restarted", "cut off"])
def test_logins_are_retryable_until_the_node_has_the_directory(state: str) -> None:
    cluster = with_uninformed_node(state)
    node = cluster.nodes[THREE]
    assert logins(cluster, "app", PASSWORD, TOKEN) == {"unsettled"}
    assert logins(cluster, "nobody", b"wrong", b"corgi_wrong") == {"unsettled"}
    with pytest.raises(CorgiError, match="user directory"):
        scrape(node, TOKEN)
    assert scrape(node, b"") is None
    assert [denial.request for denial in node.services.users.authority.denials.recent()] == ["/metrics"]
    heal(cluster)
    assert logins(cluster, "app", PASSWORD, TOKEN) == {"app"}
    assert logins(cluster, "nobody", b"wrong", b"corgi_wrong") == {"authentication-failed"}
    assert scrape(node, b"corgi_wrong") is None


def test_login_that_began_before_the_directory_arrived_is_retryable() -> None:
    cluster = with_uninformed_node("empty")
    client = Client(cluster, 3)
    proof = challenged(client, "app", PASSWORD)
    heal(cluster)
    client.ask(proof)
    assert outcome(client) == "unsettled"


def test_client_without_credentials_is_refused_at_once() -> None:
    client = Client(with_uninformed_node("empty"), 3)
    client.ask(u.WhoAmI())
    assert outcome(client) == "authentication-failed"


def test_missing_permission_is_retryable_until_the_node_has_the_directory() -> None:
    cluster = with_uninformed_node("restarted")
    reader = Client(cluster, 3, "reader")
    requests = [u.ListUsers(), m.Metadata(("orders",))]
    assert [reader.code(request) for request in requests] == ["unsettled", "unsettled"]
    heal(cluster)
    assert reader.code(u.ListUsers()) == "permission-denied"


def test_wrong_credentials_are_refused_while_a_minority_is_down() -> None:
    cluster = started()
    cluster.kill(ONE)
    cluster.run(0.5)
    assert logins(cluster, "nobody", b"wrong", b"corgi_wrong") == {"authentication-failed"}
