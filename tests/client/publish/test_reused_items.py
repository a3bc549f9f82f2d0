"""A message is stored as it was when the caller passed it, or when its generator yielded it."""

import pytest

import corgi

pytestmark = pytest.mark.long
VALUES = [b"0", b"1", b"2"]


def refilled(wrap):
    buffer = bytearray(1)
    for value in VALUES:
        buffer[:] = value
        yield wrap(buffer)


def one_message():
    message = corgi.Message()
    for message.value in VALUES:
        yield message


def one_dict_of_headers():
    headers = {}
    for headers["n"] in VALUES:
        yield corgi.Message(headers=headers)


ITEMS = {
    "buffer": lambda: refilled(lambda buffer: buffer),
    "view": lambda: refilled(memoryview),
    "value of a pair": lambda: refilled(lambda buffer: ("k", buffer)),
    "key of a pair": lambda: refilled(lambda buffer: (buffer, None)),
    "value of a message": lambda: refilled(lambda buffer: corgi.Message(value=buffer)),
    "message": one_message,
    "headers": one_dict_of_headers,
}


@pytest.mark.parametrize("reused", ITEMS)
async def test_generator_may_reuse_an_object(virtual_cluster, mq, reused):
    await mq.topics.create("t", partitions=1)
    await mq.publish_many("t", ITEMS[reused]())
    assert [one.value or one.key or one.header("n") async for one in mq.replay("t")] == VALUES


async def test_caller_may_reuse_a_buffer_and_headers_after_each_call(mq):
    buffer, headers = bytearray(1), {}

    def publish_all(publish):
        for value in VALUES:
            buffer[:] = headers["n"] = value
            publish("t", buffer, headers=headers)

    await mq.topics.create("t", partitions=1)
    publish_all(mq.publish_nowait)
    async with mq.atomic() as tx:
        publish_all(tx.publish)
    assert [(one.value, one.header("n")) async for one in mq.replay("t")] == [(value, value) for value in VALUES] * 2


async def test_generator_may_reuse_a_typed_value(mq):
    def versions():
        product = {}
        for product["version"] in range(3):
            yield product

    await mq.topics.create("t", partitions=1)
    products = mq.topic("t", dict[str, int])
    await products.publish_many(versions())
    assert [one.value["version"] async for one in products.replay()] == [0, 1, 2]
