"""The client's CPU cost of a typed value, without brokers: a function's argument, and publish_many of a typed topic.

    python benchmarks/typed_values.py

Run it in turns with another release on the ``PYTHONPATH`` to compare them. The fake node is that of client_encode.py.
"""

import asyncio
from dataclasses import dataclass
from typing import Any, cast

from client_encode import connected, per_record
from pydantic import BaseModel

from corgi.client.codecs import codec_for
from corgi.client.typed import Topic
from corgi.client.value_types import ValueType

COUNT = 10_000


@dataclass
class Order:
    customer: str
    cents: int


@dataclass
class Basket:
    orders: list[Order]
    discount: float | None
    tags: list[str]


class Change(BaseModel):
    name: str | None = None
    blocked: bool = False


async def measure(value: object) -> None:
    name, values, publisher = type(value).__name__, [value] * COUNT, await connected()
    declared = ValueType(type(value), "the argument")
    topic = Topic(cast("Any", publisher), "t", codec_for(type(value), "json"))

    async def encode() -> None:
        for one in values:
            declared.encode(one)

    async def publish() -> None:
        await topic.publish_many(values)

    await per_record(f"argument {name}", COUNT, encode)
    await per_record(f"publish_many {name}", COUNT, publish)


async def main() -> None:
    order = Order("ada", 250)
    for value in (order, Basket([order] * 3, 0.1, ["gift"]), {"customer": "ada", "cents": [250]}, Change(name="ada")):
        await measure(value)


if __name__ == "__main__":
    asyncio.run(main())
