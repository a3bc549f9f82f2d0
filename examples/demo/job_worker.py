"""A worker of the job queue demo: handles flights, and appends a line for each attempt to its log file.

Usage: python job_worker.py SERVERS LOG_FILE. It exits on SIGTERM, or when its standard input is closed.
"""

import asyncio
import logging
import signal
import sys
import time
import zlib
from pathlib import Path
from typing import BinaryIO, NamedTuple

from demo_client import connect

import corgi

TOPIC = "flight-jobs"
GROUP = "dispatch"
FAILURE_PERCENT = 5
ATTEMPTS = 10
DONE, FAILED, REJECTED = "done", "failed", "rejected"


class Attempt(NamedTuple):
    """One line of a worker's log. ``time`` is the machine's monotonic clock in seconds."""

    time: float
    partition: int
    offset: int
    number: int
    outcome: str

    @classmethod
    def parse(cls, line: str) -> Attempt:
        at, partition, offset, number, outcome = line.split()
        return cls(float(at), int(partition), int(offset), int(number), outcome)


def is_cancelled(job: bytes) -> bool:
    """Return whether the flight has no departure time."""
    return job.split(b",", 5)[4] == b"NA"


async def work(servers: str, log: BinaryIO) -> None:
    """Handle jobs until the process is asked to stop."""

    async def handle(job: corgi.Delivered[bytes]) -> None:
        flight = (job.value or b"").partition(b"\n")[0]
        unlucky = zlib.crc32(b"%d:%s" % (job.attempt, flight)) % 100 < FAILURE_PERCENT
        outcome = FAILED if unlucky else REJECTED if is_cancelled(flight) else DONE
        log.write(f"{time.monotonic()} {job.partition} {job.offset} {job.attempt} {outcome}\n".encode())
        if outcome == FAILED:
            raise ConnectionError("the crew service is unavailable")  # retried after a delay; the aircraft waits
        if outcome == REJECTED:
            job.reject("the flight was cancelled")  # goes to the dead-letter topic

    stop, loop = asyncio.Event(), asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGTERM, stop.set)
    loop.add_reader(sys.stdin, stop.set)
    async with connect(servers) as mq:
        await mq.run(
            handle,
            TOPIC,
            group=GROUP,
            attempts=ATTEMPTS,
            backoff="200ms",
            backoff_max="1s",
            session_timeout="5s",
            stop=stop,
        )


if __name__ == "__main__":
    logging.getLogger("corgi.client").addFilter(lambda record: not record.exc_info)  # the failures are deliberate
    with Path(sys.argv[2]).open("ab", buffering=0) as file:  # unbuffered, so that kill -9 loses no line
        asyncio.run(work(sys.argv[1], file))
