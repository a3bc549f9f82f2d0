"""A backup cannot know which of its tokens were revoked later, or which passwords were replaced."""

import pytest
from backup_support import RestoredCluster, succeeds

import corgi
from corgi.cli.main import main
from process_cluster import ProcessCluster

pytestmark = pytest.mark.long

PASSWORD = "a password for the test"


def user_of(cluster, token):
    with corgi.connect_sync(cluster.native, token=token.secret) as mq:
        return mq.whoami().user


def test_restored_tokens_wait_for_an_operator(tmp_path):
    with ProcessCluster(tmp_path / "old", groups=1) as cluster, corgi.connect_sync(cluster.native) as mq:
        for name in ("billing", "thief"):
            mq.users.add(name)
        billing, revoked = mq.tokens.create("billing"), mq.tokens.create("thief")
        succeeds(tmp_path / "backups", "--cluster", cluster.native, "--max-pause", 2000)
        mq.tokens.revoke(revoked.id)
    with (
        RestoredCluster(tmp_path / "new", tmp_path / "backups", groups=1) as cluster,
        corgi.connect_sync(cluster.native) as mq,
    ):
        succeeds("resume", "--cluster", cluster.native)
        assert [token.unconfirmed for token in mq.tokens.list()] == [True, True]
        assert any("refuses 2 tokens" in warning for warning in mq.health()["warnings"])
        assert user_of(cluster, mq.tokens.create("billing")) == "billing"
        assert main(["token", "confirm", "billing", "--cluster", cluster.native]) == 0
        assert user_of(cluster, billing) == "billing"
        with pytest.raises(corgi.CorgiError, match="corgi token confirm"):
            user_of(cluster, revoked)


def test_restored_passwords_wait_for_an_administrator(tmp_path):
    def log_in(user, password=PASSWORD):
        with corgi.connect_sync(cluster.native, user=user, password=password) as client:
            return client.whoami().user

    with ProcessCluster(tmp_path / "old", groups=1) as cluster, corgi.connect_sync(cluster.native) as mq:
        for name in ("root", "billing", "shop", "renewed"):
            mq.users.add(name, password=PASSWORD, admin=name == "root")
        succeeds(tmp_path / "backups", "--cluster", cluster.native, "--max-pause", 2000)
    with (
        RestoredCluster(tmp_path / "new", tmp_path / "backups", groups=1) as cluster,
        corgi.connect_sync(cluster.native, user="root", password=PASSWORD) as mq,
    ):
        assert any("refuses 3 passwords" in warning for warning in mq.health()["warnings"])
        mq.users.set_password("renewed", "another " + PASSWORD)
        mq.tokens.confirm("billing")
        assert [log_in("renewed", "another " + PASSWORD), log_in("billing")] == ["renewed", "billing"]
        with pytest.raises(corgi.CorgiError, match="corgi token confirm") as refusal:
            log_in("shop")
        assert refusal.value.code == "authentication-failed"
        mq.tokens.confirm()
        assert log_in("shop") == "shop"
        assert not any("password" in warning for warning in mq.health()["warnings"])
