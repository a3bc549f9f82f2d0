"""An internal error while a node enforces a change of users must not leave the old permissions in force."""

import pytest
from users_support import Client, started, token

from corgi.base.auth.directory import Edit
from corgi.base.auth.tokens import RECOVERY_PREFIX, digest_of
from corgi.broker.access.authority import Authority
from corgi.broker.service.scopes import BACKOFF_MIN_S
from corgi.lab.sim.injected import admit_injected
from corgi.wire import user_messages as u
from injection import raise_injected

RECOVERY_TOKEN = RECOVERY_PREFIX.encode() + b"secret"


@pytest.fixture
def cluster():
    cluster = started(1)
    cluster.nodes[1].scopes.admit = admit_injected
    cluster.nodes[1].services.users.authority.recovery_digest = lambda: digest_of(RECOVERY_TOKEN)
    assert not Client(cluster, 1, "admin").change(Edit("add-user", "app"))
    return cluster


def test_removed_user_is_locked_out_when_the_policy_cannot_be_built(cluster):
    app = Client(cluster, 1, "app")
    operator = Client(cluster, 1)
    operator.ask(u.Login(u.TOKEN, RECOVERY_TOKEN))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("corgi.broker.access.authority.Policy", raise_injected)
        assert not operator.change(Edit("remove-user", "app"))
        assert app.closed
        assert Client(cluster, 1, "app").error.retryable
        assert Client(cluster, 1).ask(u.Login(u.TOKEN, RECOVERY_TOKEN))
    cluster.run(2 * BACKOFF_MIN_S, 0.05)
    assert not Client(cluster, 1, "app").admitted
    assert [user.name for user in Client(cluster, 1, "admin").ask(u.ListUsers()).users] == ["admin"]


def test_expired_token_is_disconnected_when_the_review_fails(cluster):
    assert not Client(cluster, 1, "admin").change(token(b"one"))
    app = Client(cluster, 1)
    assert app.ask(u.Login(u.TOKEN, b"one")).user == "app"
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Authority, "_ended", raise_injected)
        cluster.clock.time += 2 * 3600
        cluster.run(0.5, 0.05)
    assert app.closed
    cluster.run(2 * BACKOFF_MIN_S, 0.05)
    assert Client(cluster, 1, "app").admitted
