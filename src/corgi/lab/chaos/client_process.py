"""A client process of a chaos run.

Usage: ``python -m corgi.lab.chaos.client_process PART NAMESPACE ROLE JOB [ROLE JOB …]``

The process enters the network namespace at the path NAMESPACE, unless that is empty. Each JOB is JSON. The clients
record their history in the file PART. The process prints a line when it has started. When stdin closes, the clients
finish and the process exits.
"""

import asyncio
import gc
import json
import logging
import os
import sys
from pathlib import Path

from corgi.lab.chaos.clients import ROLES
from corgi.lab.chaos.namespace import enter
from corgi.lab.chaos.recorder import Recorder
from corgi.lab.chaos.work import Job
from corgi.lab.chaos.workers import Worker
from corgi.server.runtime import platform


async def work(part: Path, roles: list[tuple[str, Job]]) -> None:
    """Run the clients until stdin closes and their pending operations have ended."""
    stop = asyncio.Event()
    killed = any(issubclass(ROLES[role], Worker) for role, _ in roles)  # workers may be killed at any time
    with Recorder(part, at_once=killed) as recorder:
        clients = [ROLES[role](job, recorder, stop) for role, job in roles]
        async with asyncio.TaskGroup() as tasks:
            for client in clients:
                tasks.create_task(client.run())
            gc.freeze()
            os.write(1, b"begun\n")
            reader = asyncio.StreamReader()
            loop = asyncio.get_running_loop()
            await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
            await reader.read()
            stop.set()


def main(arguments: list[str]) -> None:
    part, namespace, *rest = arguments
    logging.getLogger("corgi.client").addFilter(lambda record: not record.exc_info)  # handlers fail deliberately
    if namespace:
        enter(namespace)
    roles = [(role, Job(**json.loads(job))) for role, job in zip(rest[::2], rest[1::2], strict=True)]
    with asyncio.Runner(loop_factory=platform.new_event_loop) as runner:
        runner.run(work(Path(part), roles))


if __name__ == "__main__":
    main(sys.argv[1:])
