"""A consumer process for tests to kill. It prints "partition offset" to stdout for each message that it handles."""

import asyncio
import sys

import corgi


async def main(servers: str, topic: str, group: str) -> None:
    async with corgi.connect(servers) as mq:

        async def handle(message: corgi.Message[bytes]) -> None:
            sys.stdout.write(f"{message.partition} {message.offset}\n")
            sys.stdout.flush()

        await mq.run(handle, topic, group=group, start="earliest", order="partition", session_timeout="60s")


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
