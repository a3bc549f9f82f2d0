"""A backup cannot know which of its tokens were revoked later."""

import pytest
from backup_support import RestoredCluster, succeeds

import corgi
from corgi.cli.main import main
from process_cluster import ProcessCluster

pytestmark = pytest.mark.long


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
