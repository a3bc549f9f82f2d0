"""The task that keeps a node informed of its CPU time, its file descriptors, its peers' names and its log output."""

import asyncio
import contextlib
import os
import time
from collections import deque
from collections.abc import Iterator

from corgi.broker.peers.progress import MachineReading
from corgi.client.tasks import start_task
from corgi.server import logs
from corgi.server.runtime.client_limit import NO_FILES
from corgi.server.runtime.drive import Driver
from corgi.server.stranded_clients import StrandedClients

READING_S = 0.5
CPU_READINGS = 5  # the CPU share is the mean over this many readings


@contextlib.contextmanager
def watching_machine(driver: Driver) -> Iterator[None]:
    """Report to the node periodically, for the duration of the block."""
    task = start_task(_watch(driver))
    try:
        yield
    finally:
        task.cancel()


async def _watch(driver: Driver) -> None:
    times = deque([(time.monotonic(), time.process_time())], maxlen=CPU_READINGS)
    kafka_clients = StrandedClients(driver.kafka.dismiss_clients)
    while True:
        await asyncio.sleep(READING_S)
        began_at, used_before_s = times[0]
        now, used_s = time.monotonic(), time.process_time()
        times.append((now, used_s))
        driver.node.election.progress.machine = MachineReading(
            cpu_share=(used_s - used_before_s) / (now - began_at),
            out_of_files=_is_out_of_files(),
            unresolved=driver.peers.dialer.unresolved(),
            output=logs.output_gauges(),
        )
        kafka_clients.take_reading(stranded=driver.node.election.progress.strands_clients)
        if driver.node.detector.neighbours:
            driver.disk.check_if_idle()


def _is_out_of_files() -> bool:
    """Return whether the process or the system has reached its limit. A pipe touches no file system."""
    try:
        for fd in os.pipe():
            os.close(fd)
    except OSError as error:
        return error.errno in NO_FILES
    return False
