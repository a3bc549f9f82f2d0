"""The recorder of a release's stored data and public names: ``PYTHONPATH=tests .venv/bin/python -m stored.record``.

Run it once, on the commit of the release, and commit the two files. It needs GNU tar, xz and fallocate. A new feature
level first needs a writer and a check in ``contents.py``. Existing files are kept, because a release never changes.
"""

import asyncio
import http.client
import json
import re
import socket
import subprocess
import sys
import tempfile
from contextlib import chdir, closing, contextmanager
from importlib import import_module
from pathlib import Path

import corgi
from stored import contents, interface, releases
from waiting import PATIENCE_S, eventually

VERSION = corgi.__version__
LEVEL = 1 if VERSION == "0.1.0" else import_module("corgi.base.levels").NEWEST
CORGI = (sys.executable, "-m", "corgi")
OPTIONS = contents.PATIENT | ({"name": "recorder"} if LEVEL > 1 else {})  # the default name has the host's
GROUPS = 2
MEMORY_GROUPS = 1
QUIET_S = 5.0
FILLER_MIB = 140  # more than two segments, so that every Paxos group takes a snapshot


def main():
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        needs_data = not releases.archive_path(VERSION).exists()
        with running_node() as (url, metrics_address):
            if not releases.names_path(VERSION).exists():
                write_names(asyncio.run(describe(url)), metrics_address)
            if needs_data:
                asyncio.run(fill(url))
            if needs_data and LEVEL >= 3:
                subprocess.run([*CORGI, "backup", "./backup", "--max-pause", "2000", "--cluster", url], check=True)
        if needs_data:
            pack()


def free_address():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"127.0.0.1:{listener.getsockname()[1]}"


def as_toml(settings):
    return "".join(f"{key} = {json.dumps(value)}\n" for key, value in settings.items())


@contextmanager
def running_node():
    """Run a new cluster of one node in the current folder. Yield its URL and the address of its metrics."""
    address, metrics_address = free_address(), free_address()
    settings = contents.node_settings(LEVEL, Path.cwd())
    settings |= {"data": "node", "groups": GROUPS, "memory_groups": MEMORY_GROUPS, "log_level": "warning"}
    settings |= {"listen": address, "metrics_listen": metrics_address}
    settings |= contents.kafka_settings(LEVEL, free_address())
    providers = [f"[[identity_providers]]\n{as_toml(one)}" for one in contents.identity_providers(LEVEL, Path.cwd())]
    Path("node.toml").write_text("".join([as_toml(settings), *providers]))
    command = [*CORGI, "server", "--config", "node.toml", "--bootstrap", "--output", "json"]
    if LEVEL >= 3:
        Path("password").write_text(contents.PASSWORD)
        command += ["--first-admin", "admin", "--first-admin-password-file", "password"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as node:
        try:
            assert node.stdout.readline(), "the node did not start"
            yield contents.admin_url(address, LEVEL), metrics_address
        finally:
            node.terminate()
    assert node.returncode == 0


async def describe(url):
    async with corgi.connect(url, **OPTIONS) as mq:
        with corgi.connect_sync(url, **OPTIONS) as blocking_mq:
            return interface.describe(mq, blocking_mq)


def scraped_metrics(address):
    with closing(http.client.HTTPConnection(address, timeout=PATIENCE_S)) as connection:
        connection.request("GET", "/metrics")
        text = connection.getresponse().read().decode()
    samples = re.findall(r"^(corgi_\w+)(.*)", text, re.MULTILINE)
    return {f"metric {name}": sorted(re.findall(r'(\w+)="', labels)) for name, labels in samples}


def write_names(names, metrics_address):
    if LEVEL < 3:  # these releases have no catalog of their metrics
        names |= scraped_metrics(metrics_address)
    earlier = releases.recorded_names(VERSION)
    changed = sorted(name for name in names | earlier if names.get(name) != earlier.get(name))
    lines = ",\n".join(f"{json.dumps(name)}: {json.dumps(names.get(name))}" for name in changed)
    releases.names_path(VERSION).write_text(f"{{\n{lines}\n}}\n")


def snapshots():
    return {path.name for path in Path("node/snapshots").glob("*.snap")}


async def fill(url):
    writers = [contents.WRITERS[level] for level in range(2, LEVEL + 1)]
    async with corgi.connect(url, **OPTIONS) as mq:
        if LEVEL > 1:
            assert await mq.raise_level() == LEVEL
        await contents.write_level_1(mq)
        for write in writers:
            await write(mq, "snapshot")
        await cause_snapshots(mq)
        taken = snapshots()
        for write in writers:
            await write(mq, "log")
        assert snapshots() == taken, "the second copy must be only in the log"


async def cause_snapshots(mq):
    def all_groups_have_one():
        groups = {name.partition("-")[0] for name in snapshots() - before}
        return len(groups) == GROUPS + MEMORY_GROUPS

    before = snapshots()
    await mq.topics.create("filler", partitions=1, max_batch_bytes=8 * 2**20)
    for _ in range(FILLER_MIB // 4):
        await mq.publish("filler", bytes(4 * 2**20))  # zeros take no space in the archive
    await eventually(all_groups_have_one, snapshots)
    await mq.topics.delete("filler")
    while before != snapshots():  # freeing the filler's segments can cause further snapshots
        before = snapshots()
        await asyncio.sleep(QUIET_S)


def pack():
    folders = [folder for folder in ("node", "backup", "objects") if Path(folder).exists()]
    tar = ["tar", "--sparse", "--hole-detection=raw", "--owner=0", "--group=0", "--xz"]
    for segment in Path("node/wal").iterdir():
        subprocess.run(["fallocate", "--dig-holes", segment], check=True)
    subprocess.run([*tar, "-cf", releases.archive_path(VERSION), *folders], check=True)


if __name__ == "__main__":
    main()
