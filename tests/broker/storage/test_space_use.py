"""Nodes agree on what a command uses disk space for, and report their reserves only from feature level 8."""

import pytest

import corgi
from corgi.base.cluster.command import CommandKind, encode_append
from corgi.base.jobs import dead_letters
from corgi.base.jobs.job_headers import FOLLOW_UP
from corgi.base.records import encode_batch
from corgi.base.topics.full_topics import is_needed_to_shrink
from corgi.broker.storage.space_use import SpaceUse, use_of
from corgi.contrib.jobs.lifecycle import follow_up_headers, retry_headers

PLAIN = (b"key", b"value", (), 1)
LETTER = dead_letters.letter(PLAIN, dead_letters.Origin("jobs", 0, 0), 1, "it failed")


def catalog(cluster):
    return cluster.nodes.process_of(1).node.meta


@pytest.mark.parametrize(("name", "record"), [("jobs.dead.workers", LETTER), ("jobs.results", PLAIN)])
async def test_deleting_its_topic_does_not_change_the_use_of_a_result(virtual_cluster, name, record):
    mq = await corgi.connect(virtual_cluster.servers)
    await mq.topics.create("jobs", queues=True, results="1h")
    await mq.topics.create("jobs.dead.workers")
    meta = catalog(virtual_cluster)
    body = encode_append(meta.topics.get(name).topic, 0, encode_batch([record]))
    assert use_of(CommandKind.DATA, body, meta) is SpaceUse.RESULT
    await mq.topics.delete("jobs.dead.workers")
    await mq.topics.delete("jobs")
    assert meta.topics.get(name) is None
    assert use_of(CommandKind.DATA, body, meta) is SpaceUse.RESULT


@pytest.mark.parametrize(
    "batch", [encode_batch([LETTER, PLAIN]), encode_batch([LETTER])[:-9]], ids=["mixed", "malformed"]
)
async def test_batch_is_new_unless_all_its_records_are_letters(virtual_cluster, batch):
    mq = await corgi.connect(virtual_cluster.servers)
    await mq.topics.create("events")
    meta = catalog(virtual_cluster)
    assert use_of(CommandKind.DATA, encode_append(meta.topics.get("events").topic, 0, batch), meta) is SpaceUse.MESSAGE


async def test_follow_up_task_ranks_below_states_retries_and_letters(virtual_cluster):
    mq = await corgi.connect(virtual_cluster.servers)
    await mq.topics.create("jobs")
    meta = catalog(virtual_cluster)

    def use(*headers):
        batch = encode_batch([(b"key", b"value", tuple(dict(one).items()), 1) for one in headers])
        return use_of(CommandKind.DATA, encode_append(meta.topics.get("jobs").topic, 0, batch), meta)

    task = follow_up_headers("jobs/0@0", "jobs")
    assert use([FOLLOW_UP], task | retry_headers("jobs/0@0"), task | dict(LETTER[2])) is SpaceUse.RESULT
    assert use([FOLLOW_UP], task) is SpaceUse.TIMER
    assert use(task, {}) is SpaceUse.MESSAGE


@pytest.mark.parametrize(("topic", "is_exempt"), [("jobs", True), ("others", False)])
def test_follow_up_exceeds_only_the_limit_of_its_own_queue(topic, is_exempt):
    batch = encode_batch([(b"key", b"value", tuple(follow_up_headers("jobs/0@0", topic).items()), 1)])
    assert is_needed_to_shrink(batch, compacted=False, queues=True) is is_exempt
