"""The data folders and backups of every release open intact and keep working. ``record.py`` records a release."""

import asyncio
import json
import os
import socket
import tarfile
import time
from contextlib import asynccontextmanager, closing, contextmanager

import pytest

import corgi
from corgi.base import levels
from corgi.cli.main import main
from corgi.server import config
from corgi.server.assemble import Mode, assemble, open_folder
from corgi.server.backup.source import resume_restored
from corgi.server.local import IDENTITY_FILE
from process_cluster import ProcessCluster
from stored import contents
from stored.contents import PATIENT, values_by_key
from stored.releases import RELEASES, archive_path, number
from tiny_chunks import shrink_chunks, wait_for_chunks

pytestmark = pytest.mark.long

SINCE_RECORDING_S = 60
SHIFTED_CLOCK = "import time\nreal_ns = time.time_ns\ntime.time_ns = lambda: real_ns() + {}\n"


def level_of(release):
    with tarfile.open(archive_path(release)) as archive:
        return json.load(archive.extractfile("node/node.json")).get("level", levels.FIRST)


@pytest.fixture
def folder(release, tmp_path, monkeypatch):
    """A release's data folder, beside its backup. Nodes get the time of the recording, so that nothing has expired."""
    with tarfile.open(archive_path(release)) as archive:
        for member in archive:
            archive.extract(member, tmp_path, set_attrs=False)
        recorded_s = int(archive.getmember("node/node.json").mtime)
    real_ns = time.time_ns
    shift_ns = (recorded_s + SINCE_RECORDING_S) * 10**9 - real_ns()
    monkeypatch.setattr(time, "time_ns", lambda: real_ns() + shift_ns)
    (tmp_path / "sitecustomize.py").write_text(SHIFTED_CLOCK.format(shift_ns))
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    return tmp_path / "node"


@contextmanager
def reserved_address():
    with socket.socket() as reserved:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{reserved.getsockname()[1]}"


@asynccontextmanager
async def opened(folder, level, *, chunked=()):
    """Run the node in this process, assembled as by ``corgi server``, and yield a client.

    With ``chunked``, it first activates the newest level and converts these topics, and others, to chunks.
    """
    with reserved_address() as address, reserved_address() as kafka_address:
        place = {"data": str(folder), "listen": address} | contents.kafka_settings(level, kafka_address)
        place["identity_providers"] = contents.identity_providers(level, folder.parent)
        settings = config.check(contents.node_settings(level, folder.parent) | place)
        async with running(settings) as node, corgi.connect(contents.admin_url(address, level), **PATIENT) as mq:
            if chunked:
                shrink_chunks(node)
                await mq.raise_level()
                await wait_for_chunks(node, *chunked)
            yield mq


@asynccontextmanager
async def running(settings):
    with closing(open_folder(settings, Mode.CONTINUE)) as data:
        driver = assemble(settings, data, software="test")
        try:
            await driver.start()
            yield driver.node
        finally:
            await driver.stop()


async def check_contents(mq, level, *, restored=False):
    await contents.check_level_1(mq)
    for each_level in range(2, level + 1):
        for prefix in contents.PREFIXES:
            await contents.CHECKS[each_level](mq, prefix)
    for prefix in contents.PREFIXES if level >= 4 else ():
        await contents.check_receipt(mq, prefix, valid=not restored or level == 4)


async def all_messages(mq):
    messages = {}
    for topic in await mq.topics.list():
        # A replay of committed messages would wait for the transaction that level 7 leaves open.
        read = "uncommitted" if topic.name.endswith("-transacted") else "committed"
        messages[topic.name] = await values_by_key(mq, topic.name, read)
    return messages


def test_every_level_has_a_writer_and_a_check():
    assert list(contents.WRITERS) == list(contents.CHECKS) == list(range(2, levels.NEWEST + 1))


def test_every_released_level_and_version_is_recorded():
    assert set(map(level_of, RELEASES)) >= set(range(levels.FIRST, levels.NEWEST)), "only the newest can be unreleased"
    major, minor, _ = number(corgi.__version__)
    assert set(RELEASES) >= {f"{major}.{earlier}.0" for earlier in range(minor)} - {"0.0.0"}


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize("chunked", [False, True])
async def test_released_data_folder_opens_and_continues(release, folder, chunked):
    level = level_of(release)
    async with opened(folder, level) as mq:
        before = await all_messages(mq)
        [status] = await mq.status()
        assert status.counters["feature_level"] == max(level, levels.SERVED), "later levels wait for their day"
        assert await mq.raise_level() == levels.NEWEST
    if chunked:
        async with opened(folder, level, chunked=("numbers", "newest", "fast")) as mq:
            assert await all_messages(mq) == before
    async with opened(folder, level) as mq:
        assert await all_messages(mq) == before
        await contents.check_memory_topic(mq)
        await check_contents(mq, level)


@pytest.mark.parametrize("release", [release for release in RELEASES if number(release) >= (0, 3)])
@pytest.mark.parametrize("chunked", [False, True])
async def test_released_backup_is_restored(release, folder, chunked):
    level = level_of(release)
    restored, settings = folder.with_name("restored"), folder.with_name("restored.toml")
    settings.write_text(f'node = 1\ndata = "{restored}"\nobject_store = "{folder.with_name("objects")}"\n')
    assert main(["backup", "restore", str(folder.with_name("backup")), "--config", str(settings)]) == 0
    async with opened(restored, level) as mq:
        await resume_restored(mq._shell)
        await mq.tokens.confirm()
        before = await all_messages(mq)
    async with opened(restored, level, chunked=("numbers", "newest") if chunked else ()) as mq:
        assert await all_messages(mq) == before
        await check_contents(mq, level, restored=True)


@pytest.mark.parametrize("release", RELEASES[:1])
async def test_embedded_broker_opens_a_released_folder(folder):
    async with corgi.embedded(folder, **PATIENT) as mq:
        await contents.check_level_1(mq)
        assert (await mq.status())[0].counters["feature_level"] == levels.SERVED


@pytest.mark.parametrize("release", RELEASES[:1])
@pytest.mark.extended
async def test_released_cluster_grows_and_loses_its_first_node(folder):
    async def state(mq):
        return await all_messages(mq), (await mq.groups.describe("worker")).lag

    cluster = cluster_of(folder)
    try:
        await asyncio.to_thread(cluster.start)
        async with corgi.connect(cluster.native, **PATIENT) as mq:
            before = await state(mq)
        await asyncio.to_thread(cluster.grow, 2)
        await asyncio.to_thread(cluster.shrink, 1, force=True)
        async with corgi.connect(cluster.native, **PATIENT) as mq:
            assert [one.node for one in await mq.nodes.list()] == [2, 3]
            assert await state(mq) == before
            assert (await mq.publish("newest", b"new", key="k1")).offset > 20
    finally:
        cluster.stop(grace_s=0.0)


def cluster_of(folder):
    node = json.loads((folder / "node.json").read_text())
    identity = {"cluster": node["cluster"], "nodes": 1, "groups": node["groups"], "made": True}
    root = folder.with_name("cluster")
    root.mkdir()
    (root / IDENTITY_FILE).write_text(json.dumps(identity))
    folder.rename(root / "node-1")
    return ProcessCluster(root, nodes=1, groups=node["groups"])
