"""A server whose event loop spins says where, and exits unless that is turned off."""

import asyncio
import json
import os
import signal
from pathlib import Path

import pytest

import corgi
from process_cluster import ProcessCluster
from waiting import PATIENCE_S, eventually, eventually_sync

pytestmark = pytest.mark.long

PATIENT = dict.fromkeys(("connect_timeout", "request_timeout", "publish_timeout"), PATIENCE_S)


def node_that(spin, folder, *flags):
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parent)}
    program = ("stuck_node", spin, "server", "--log-format", "json", *flags)
    return ProcessCluster(folder, nodes=1, groups=1, program=program, environment=environment)


async def replay(cluster):
    async with corgi.connect(cluster.nodes[0].native, **PATIENT) as mq:
        await mq.topics.create("events", partitions=1)
        await mq.publish("events", b"kept")
        return [message.value async for message in mq.replay("events")]


async def exit_code_after_a_read(cluster):
    process = cluster.nodes[0].process
    reading = asyncio.create_task(replay(cluster))
    await eventually(lambda: process.poll() is not None)
    reading.cancel()
    await asyncio.wait([reading])
    return process.returncode


def reports_in(log):
    return [json.loads(line) for line in log.read_text().splitlines() if '"loop-stuck"' in line]


def test_server_logs_its_stack_and_exits(tmp_path):
    with node_that("spin_in_python", tmp_path) as cluster:
        assert asyncio.run(exit_code_after_a_read(cluster)) == 1
        [report] = reports_in(cluster.nodes[0].log)
    assert report["level"] == "error"
    assert "in spin_in_python" in report["stack"]


def test_server_exits_although_native_code_keeps_the_gil(tmp_path):
    with node_that("spin_in_native_code", tmp_path) as cluster:
        assert asyncio.run(exit_code_after_a_read(cluster)) == -signal.SIGVTALRM
        assert "in spin_in_native_code" in cluster.nodes[0].log.read_text()


def test_server_only_logs_if_exiting_is_turned_off(tmp_path):
    with node_that("spin_for_a_while", tmp_path, "--no-exit-when-stuck") as cluster:
        assert asyncio.run(replay(cluster)) == [b"kept"]
        eventually_sync(lambda: any("in spin_for_a_while" in one["stack"] for one in reports_in(cluster.nodes[0].log)))
