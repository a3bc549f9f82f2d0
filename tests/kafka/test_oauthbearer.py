"""SASL/OAUTHBEARER and the renewal of its sessions (KIP-368), on one node."""

import pytest
from foreign import each, run
from kafka_world import KafkaNode, fields_of, request

from corgi import connect_sync
from corgi.base.auth.providers import OutsideIdentity, Provider
from corgi.base.auth.security import Security
from corgi.base.errors import CorgiError
from corgi.broker.kafka.errors import Code
from corgi.broker.service.futures import Future
from identity_provider import PASSWORD, SECRET, IdentityProvider, node_for

HANDSHAKE, AUTHENTICATE = 17, 36
LISTENER = "sasl"
LIFETIME_MS = 30_000


@pytest.fixture
def kafka():
    """A node for which a token is a subject's name or, after "!", the code of an error."""
    provider = Provider(name="corp", issuer="https://login.example.com", audiences=("corgi",))
    mechanisms = {LISTENER: ("SCRAM-SHA-256", "OAUTHBEARER")}
    kafka = KafkaNode(security=Security(mechanisms=mechanisms, native="required", providers=[provider]))

    def verify(token):
        result = Future()
        if token.startswith(b"!"):
            result.fail(CorgiError(token[1:].decode()))
        else:
            expires_ms = kafka.node.wall_ms() + LIFETIME_MS
            result.resolve(OutsideIdentity(provider.user_name(token.decode()), (), "", 0, expires_ms))
        return result

    kafka.context.authority.verify = verify
    return kafka


def handshake(client, mechanism="OAUTHBEARER"):
    return client.call(fields_of(request(HANDSHAKE, 1), mechanism=mechanism)).error_code


def authenticate(token):
    return fields_of(request(AUTHENTICATE, 1), auth_bytes=b"n,,\x01auth=Bearer %s\x01\x01" % token)


def log_in(client, token=b"ada"):
    assert handshake(client) == Code.NONE
    return client.call(authenticate(token))


def pass_time(kafka, seconds):
    kafka.node.wait(seconds)
    kafka.context.authority.advance(kafka.node.clock.now())


def test_session_lasts_as_long_as_it_is_renewed(kafka):
    client = kafka.client(LISTENER)
    for _ in range(3):
        response = log_in(client)
        assert response.error_code == Code.NONE
        assert response.session_lifetime.total_seconds() == pytest.approx(LIFETIME_MS / 1000, abs=1)
        pass_time(kafka, 20)
        assert client.failure is None
    pass_time(kafka, 11)
    assert "expired" in client.failure.message


def test_unfinished_renewal_does_not_extend_the_session(kafka):
    client = kafka.client(LISTENER)
    log_in(client)
    assert handshake(client) == Code.NONE
    pass_time(kafka, 31)
    assert "expired" in client.failure.message


def test_renewal_keeps_its_mechanism(kafka):
    client = kafka.client(LISTENER)
    log_in(client)
    assert handshake(client, "SCRAM-SHA-256") == Code.UNSUPPORTED_SASL_MECHANISM
    assert client.failure is not None


@pytest.mark.parametrize("token", [b"eve", b"!authentication-failed", b"two words"])
def test_renewal_with_another_subject_or_a_bad_token_is_refused(kafka, token):
    client = kafka.client(LISTENER)
    log_in(client)
    assert handshake(client) == Code.NONE
    client.send(AUTHENTICATE, 1, len(authenticate(token).auth_bytes).to_bytes(4) + authenticate(token).auth_bytes)
    client.later.pop()[1]()
    [(_, body)] = client.answers()
    assert int.from_bytes(body[:2]) == Code.SASL_AUTHENTICATION_FAILED
    assert client.session.user == "oidc:corp:user:ada"


def test_temporary_failure_closes_the_connection_so_that_the_client_retries(kafka):
    client = kafka.client(LISTENER)
    assert handshake(client) == Code.NONE
    message = authenticate(b"!unsettled").auth_bytes
    client.send(AUTHENTICATE, 1, len(message).to_bytes(4) + message)
    assert (client.answers(), client.failure.code) == ([], "unsettled")


@pytest.mark.parametrize("client", each(["java"]))
def test_client_logs_in_with_its_oidc_settings(tmp_path, client):
    with IdentityProvider() as provider, node_for(provider, tmp_path) as cluster:
        with connect_sync(cluster.native, user="admin", password=PASSWORD) as admin:
            admin.users.add("oidc:corp:user:billing", publish="invoices", consume="invoices")
        sasl = f"OAUTHBEARER billing {SECRET} {provider.token_url}"
        assert len(run(client, "copy", cluster.kafka, "invoices", "none", "5", sasl=sasl)["read"]) == 5
