"""Which topics may gain partitions."""

import pytest

from corgi import CorgiError

pytestmark = pytest.mark.long


async def count(mq, name):
    return len((await mq.topics.describe(name)).partitions)


async def assert_refused(mq, name, partitions, **settings):
    before = await count(mq, name)
    with pytest.raises(CorgiError, match=r"copy .* more partitions") as error:
        await mq.topics.alter(name, partitions=partitions, **settings)
    assert (error.value.code, await count(mq, name)) == ("invalid-argument", before)


async def test_table_grows_only_while_it_is_empty(mq, name):
    await mq.topics.create(name, kind="table")
    await mq.topics.alter(name, partitions=2)
    await mq.publish(name, b"state", key="k", partition=1)
    await assert_refused(mq, name, 3)
    await mq.topics.alter(name, partitions=2, delete_retention_ms=5)


async def test_topic_cannot_grow_while_it_becomes_a_table(mq, name):
    await mq.topics.create(name)
    await mq.publish(name, b"state", key="k")
    await assert_refused(mq, name, 2, cleanup="compact")


@pytest.mark.parametrize("filled", ["input", "output"])
async def test_colocated_topics_grow_only_while_all_are_empty(mq, filled):
    await mq.topics.create("input")
    await mq.topics.create("output", colocate_with="input")
    await mq.topics.alter("input", partitions=2)
    await mq.publish(filled, b"")
    await mq.topics.alter("output", partitions=2)  # it catches up
    await assert_refused(mq, "input", 3)
    await assert_refused(mq, "output", 3)


@pytest.mark.parametrize("letters", ["input.dead.workers", "input.retry.workers"])
async def test_letter_topic_grows_with_its_source(mq, letters):
    await mq.topics.create("input")
    await mq.topics.create(letters, colocate_with="input", cleanup="compact")
    for name in ("input", letters):
        await mq.publish(name, b"", key="k")
    for name in ("input", letters):
        await mq.topics.alter(name, partitions=2)
        assert await count(mq, name) == 2
