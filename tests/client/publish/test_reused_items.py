"""``publish_many`` stores an item as it was when its generator yielded it."""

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
