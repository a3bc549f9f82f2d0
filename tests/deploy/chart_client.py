"""An application in a pod: ``python chart_client.py SERVERS [PROFILE]``. It answers each line with a line of JSON.

From its start until the command ``check``, it publishes numbered messages ten times a second. A failed publish ends it.
"""

import asyncio
import json
import sys
from typing import Any

import corgi

TOPIC, USER, PASSWORD = "orders", "billing", "a password for the test"
INTERVAL_S = 0.1
PATIENCE_S = 90


class Application:
    def __init__(self, mq: corgi.Corgi, servers: str, profile: str | None) -> None:
        self.mq, self.host, self.profile = mq, servers.rpartition(":")[0], profile
        self.acknowledged = 0
        self.stop = asyncio.Event()
        self.publishing: asyncio.Task[None] | None = None

    async def start(self) -> int:
        await self.mq.topics.create(TOPIC, partitions=8)
        await self._publish()
        self.publishing = asyncio.create_task(self._keep_publishing())
        return self.acknowledged

    async def check(self) -> int:
        """Stop publishing, and return the number of messages after checking that each is stored exactly once."""
        self.stop.set()
        assert self.publishing is not None
        await self.publishing
        await self._publish()
        assert await self.stored() == list(range(self.acknowledged))
        return self.acknowledged

    async def stored(self) -> list[int]:
        return sorted([int(message.value or b"") async for message in self.mq.replay(TOPIC)])

    async def nodes(self) -> list[tuple[str, int]]:
        """Return the pod and the id of each node, once no replica is moving and all hold some."""
        while True:
            nodes = await self.mq.nodes.list()
            if all(one.connected and one.groups and not (one.coming or one.going or one.leaving) for one in nodes):
                return sorted((one.peer_address.partition(".")[0], one.node) for one in nodes)
            await asyncio.sleep(0.1)

    async def leaving(self) -> list[int]:
        return [one.node for one in await self.mq.nodes.list() if one.leaving]

    async def user(self) -> str:
        await self.mq.users.add(USER, password=PASSWORD, publish=["invoices"])
        await self.mq.topics.create("invoices", partitions=16)
        return PASSWORD

    async def kafka(self) -> list[str]:
        """Publish to every partition with librdkafka, and return the brokers that it knows."""
        return await asyncio.to_thread(self._use_kafka)

    def _use_kafka(self) -> list[str]:
        from confluent_kafka import Producer

        settings = {"bootstrap.servers": f"{self.host}:9092"}
        if self.profile:
            settings |= {"security.protocol": "sasl_ssl", "ssl.ca.location": f"{self.profile}/ca.crt"}
            settings |= {"sasl.mechanism": "SCRAM-SHA-256", "sasl.username": USER, "sasl.password": PASSWORD}
        producer, errors = Producer(settings), list[object]()
        for partition in range(16):
            producer.produce("invoices", b"x", partition=partition, on_delivery=lambda error, _: errors.append(error))
        producer.flush(PATIENCE_S)
        assert errors == [None] * 16, errors
        return sorted(f"{one.host}:{one.port}" for one in producer.list_topics(timeout=30).brokers.values())

    async def _keep_publishing(self) -> None:
        while not self.stop.is_set():
            await self._publish()
            await asyncio.sleep(INTERVAL_S)

    async def _publish(self) -> None:
        await self.mq.publish(TOPIC, str(self.acknowledged).encode(), key=str(self.acknowledged))
        self.acknowledged += 1


async def main(servers: str, profile: str | None = None) -> None:
    async with corgi.connect(servers, profile=profile) as mq:
        application = Application(mq, servers, profile)
        while line := await asyncio.to_thread(sys.stdin.readline):
            answer: Any = await asyncio.wait_for(getattr(application, line.strip())(), PATIENCE_S)
            print(json.dumps(answer), flush=True)  # noqa: T201 - the answer to the test


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
