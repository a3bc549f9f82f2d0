"""A header name that is not UTF-8, as Kafka's clients for Go and C can send it, stops no reader of a plain topic."""

import pytest

import corgi
from corgi.base.records import BatchBuilder, sign

HEADERS = [(), (("gr??e", b"1"),), ()]


async def fill(mq: corgi.Corgi, name: str) -> None:
    build = BatchBuilder.build

    def in_latin_1(builder: BatchBuilder, *producer: int) -> bytearray:
        batch = bytearray(build(builder, *producer)).replace(b"gr__e", "größe".encode("latin-1"))
        sign(batch)
        return batch

    await mq.topics.create(name, partitions=1)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(BatchBuilder, "build", in_latin_1)
        await mq.publish_many(name, [b"a", corgi.Message(key=b"k", value=b"b", headers=(("gr__e", b"1"),)), b"c"])


async def test_reads_replace_the_invalid_bytes(mq: corgi.Corgi, name: str) -> None:
    await fill(mq, name)
    assert [message.headers async for message in mq.replay(name)] == HEADERS
    assert [message.value for message in await mq.topics.read(name, [(0, 1)])] == [b"b"]
    assert [message.value for message in (await mq.search(name, key="k")).items] == [b"b"]


async def test_worker_handles_and_dead_letters_the_message(mq: corgi.Corgi, name: str) -> None:
    await fill(mq, name)
    seen = []

    async def handle(message: corgi.Delivered[bytes]) -> None:
        seen.append(message.headers)
        if message.headers:
            message.reject("no such size")

    await mq.run(handle, name, group="g", order="partition", until_idle=True)
    assert seen == HEADERS
    assert [letter.value async for letter in mq.replay(f"{name}.dead.g")] == [b"b"]
