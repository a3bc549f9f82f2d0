"""Corgi client that is acknowledged by the leader's disk alone, to show the price of consensus."""

from collections.abc import Sequence
from functools import partial

from benchmarks.brokers.clients import corgi_sdk

import corgi


class Client(corgi_sdk.Client):
    """See ``benchmarks.brokers.client.Client``."""

    def __init__(self, mq: corgi.Corgi, addresses: Sequence[str]) -> None:
        super().__init__(mq, addresses)
        self._send = partial(mq.publish_nowait, acks="leader")

    async def publish_one(self, topic: str, value: bytes) -> None:
        await self._mq.publish(topic, value, acks="leader")
