"""Kinds of topics, and the warning about an existing topic that differs."""

import inspect
from typing import get_args

import pytest

import corgi
from corgi.base.topics.topic_kinds import KINDS, TopicKind
from corgi.cli.messages import topic as command

pytestmark = pytest.mark.long


def test_every_surface_offers_the_same_kinds():
    annotation = inspect.get_annotations(command.create, eval_str=True)["kind"]
    assert get_args(annotation) == get_args(TopicKind) == tuple(KINDS)


@pytest.mark.parametrize("kind", KINDS)
async def test_kind_is_stored_as_its_settings_and_matches_itself(mq, kind, caplog):
    created = await mq.topics.create("t", kind=kind)
    assert created.config.items() >= KINDS[kind].config.items()
    assert (await mq.topics.create("t", kind=kind, exist_ok=True)).id == created.id
    assert not caplog.records


async def test_only_inboxes_need_a_key_and_only_jobs_have_priorities(mq):
    for kind in ("events", "jobs", "inboxes"):
        await mq.topics.create(kind, kind=kind)
    await mq.publish("events", b"")
    await mq.publish("jobs", b"", priority=9)
    with pytest.raises(corgi.CorgiError, match="key"):
        await mq.publish("inboxes", b"")
    with pytest.raises(corgi.CorgiError, match="priorit"):
        await mq.publish("events", b"", priority=1)


async def test_stated_setting_overrides_the_kind(mq):
    topic = await mq.topics.create("t", kind="jobs", priorities=2, queues=None)
    assert (topic.config["priorities"], topic.config["queues"]) == ("2", "true")


@pytest.mark.parametrize("kind", ["job", "", None, ["jobs"]])
async def test_unknown_kind_is_refused(mq, kind):
    with pytest.raises(corgi.CorgiError, match="one of events, jobs"):
        await mq.topics.create("t", kind=kind)
    assert await mq.topics.list() == []


@pytest.mark.parametrize(
    ("existing", "wanted", "difference"),
    [
        ({}, {"kind": "events"}, "queues=False instead of True"),
        ({"kind": "events"}, {}, "queues=True instead of False"),
        ({"kind": "events"}, {"kind": "jobs"}, "priorities=1 instead of 10"),
        ({}, {"durability": "memory"}, "durability=fsync instead of memory"),
        ({}, {"colocate_with": "other"}, "no colocation with 'other'"),
        ({"kind": "jobs"}, {"kind": "tasks"}, "without results"),
    ],
)
@pytest.mark.virtual_cluster(memory_groups=1)
async def test_existing_topic_is_refused_if_it_differs_permanently(mq, existing, wanted, difference):
    await mq.topics.create("other")
    await mq.topics.create("t", **existing)
    with pytest.raises(corgi.CorgiError, match=difference) as refusal:
        await mq.topics.create("t", exist_ok=True, **wanted)
    assert (refusal.value.code, refusal.value.in_doubt) == ("topic-exists", False)


@pytest.mark.parametrize(
    ("existing", "wanted", "warning"),
    [
        ({}, {"kind": "table"}, "without compaction"),
        ({"colocate_with": "other"}, {"colocate_with": "other"}, ""),
        ({"queues": True, "priorities": 3}, {"queues": True}, ""),
        ({}, {"retention_ms": 1000, "partitions": 2}, ""),
    ],
)
async def test_existing_topic_is_returned_otherwise(mq, caplog, existing, wanted, warning):
    await mq.topics.create("other")
    before = await mq.topics.create("t", **existing)
    assert (await mq.topics.create("t", exist_ok=True, **wanted)).config == before.config
    assert [warning in record.message for record in caplog.records] == [True] * bool(warning)
