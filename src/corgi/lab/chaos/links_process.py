"""The process that runs all proxies of a cluster, so that a busy conductor does not slow them down.

Usage: ``python -m corgi.lab.chaos.links_process '[["127.0.0.1", 7450], …]'``

It prints the proxies' ports as one line of JSON. It then executes one command per line, {"link", "condition": {the
arguments of Link.set}, "reset"}, and answers each with an empty line. It exits when stdin closes.
"""

import asyncio
import json
import os
import sys

from corgi.lab.chaos.links import Link
from corgi.server.runtime import platform


async def serve(targets: list[tuple[str, int]]) -> None:
    """Execute commands until stdin closes."""
    links = [Link(host, port) for host, port in targets]
    ports = [await link.listen() for link in links]
    os.write(1, json.dumps(ports).encode() + b"\n")
    reader = asyncio.StreamReader()
    loop = asyncio.get_running_loop()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    while line := await reader.readline():
        command = json.loads(line)
        link = links[command["link"]]
        link.set(**command["condition"])
        if command["reset"]:
            link.reset()
        os.write(1, b"\n")
    for link in links:
        await link.close()


def main(arguments: list[str]) -> None:
    (targets,) = arguments
    with asyncio.Runner(loop_factory=platform.new_event_loop) as runner:
        runner.run(serve([(str(host), int(port)) for host, port in json.loads(targets)]))


if __name__ == "__main__":
    main(sys.argv[1:])
