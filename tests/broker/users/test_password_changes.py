"""What a node does after a change of password, whichever client has made it."""

import pytest
from users_support import Client, copies, started, token

from corgi.base import levels
from corgi.base.auth import directory
from corgi.base.auth.credentials import ITERATIONS_MIN, SCRAM_SHA_256, SCRAM_SHA_512, Derivation, credential_of
from corgi.base.auth.directory import Edit
from corgi.broker.users import changes

pytestmark = pytest.mark.long


def credentials(password, mechanism=SCRAM_SHA_256):
    return (str(credential_of(Derivation(mechanism, password, b"salt", ITERATIONS_MIN))),)


@pytest.fixture
def admin(monkeypatch):
    monkeypatch.setattr(directory, "OLD_PASSWORD_MS", 5_000)
    monkeypatch.setattr(changes, "AGING_RETRY_S", 0.5)
    admin = Client(started(), 1, "admin")
    assert not admin.change(Edit("add-user", "app", credentials(b"old")))
    assert not admin.change(token(b"s" * 32))
    return admin


def keeps_old(cluster):
    return [bool(copy.users["app"].old_credentials) for copy in copies(cluster)]


@pytest.mark.parametrize(
    ("edit", "keeps_tokens"),
    [
        (Edit("update-user", "app", credentials(b"new")), False),
        (Edit("put-credential", "app", credentials(b"new")), False),
        (Edit("put-credential", "app", credentials(b"old")), True),
        (Edit("put-credential", "app", credentials(b"old", SCRAM_SHA_512)), True),
        (Edit("rotate-password", "app", credentials(b"new")), True),
        (Edit("update-user", "app", connections=5), True),
    ],
)
def test_replacing_a_password_ends_the_sessions(admin, edit, keeps_tokens):
    session = Client(admin.cluster, 2, "app")
    assert not admin.change(edit)
    assert [bool(copy.tokens) for copy in copies(admin.cluster)] == [keeps_tokens] * 3
    assert session.closed != keeps_tokens


def test_an_old_password_expires(admin):
    assert not admin.change(Edit("rotate-password", "app", credentials(b"new")))
    admin.guard.lost()  # it must also expire on an idle cluster
    admin.cluster.run(4.0, 0.05)
    assert all(keeps_old(admin.cluster))
    admin.cluster.run(4.0, 0.05)
    assert not any(keeps_old(admin.cluster))
    assert all(copy.tokens for copy in copies(admin.cluster))


def test_an_earlier_old_password_expires_from_the_upgrade(admin, monkeypatch):
    with monkeypatch.context() as earlier:
        earlier.setattr(levels, "EXPIRING_PASSWORDS", levels.NEWEST + 1)
        assert not admin.change(Edit("rotate-password", "app", credentials(b"new")))
        admin.cluster.run(8.0, 0.05)
    admin.cluster.run(4.0, 0.05)
    assert all(keeps_old(admin.cluster))
    admin.cluster.run(4.0, 0.05)
    assert not any(keeps_old(admin.cluster))
