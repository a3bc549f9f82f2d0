"""The SDK refuses nodes of the previous release that serve below the level that it needs."""

import pytest
from msgspec.structs import replace

import corgi
from corgi.base import levels
from corgi.broker.topics import metadata
from corgi.wire.messages import MetadataReply


@pytest.fixture
def outdated(monkeypatch):
    monkeypatch.setattr(metadata, "MetadataReply", lambda *fields: replace(MetadataReply(*fields), level=10))


@pytest.mark.parametrize(
    "use",
    [
        lambda mq: mq.publish("jobs", b""),
        lambda mq: mq.submit("jobs", b""),
        lambda mq: mq.run(print, "jobs", group="workers", until_idle=True),
        lambda mq: mq.run(print, "job*", group="others", until_idle=True),
    ],
    ids=["publish", "submit", "run", "pattern"],
)
async def test_topics_are_refused_until_the_level_is_raised(virtual_cluster, outdated, monkeypatch, use):
    async with corgi.connect(virtual_cluster.servers) as mq:
        await mq.topics.create("jobs", kind="tasks")
        with pytest.raises(corgi.CorgiError, match=r"at feature level 10.*corgi cluster level --raise") as refused:
            await use(mq)
        assert refused.value.code == "unsupported-version"
        assert await mq.raise_level() == levels.NEWEST
        monkeypatch.undo()
        await use(mq)
