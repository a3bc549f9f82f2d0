"""Helpers that back up and restore a cluster of processes with the real commands."""

import asyncio
import sys
from asyncio.subprocess import PIPE


async def restore(cluster, backup):
    config = cluster.node(1).config
    cluster.down(1)
    cluster.wipe(1)
    config.write_text(config.read_text().replace(cluster.cluster_id, "ab" * 16))
    await command("backup", "restore", backup, "--config", config)
    await cluster.up(1)


async def command(*words):
    """Run the command, and return its messages."""
    process = await asyncio.create_subprocess_exec(sys.executable, "-m", "corgi", *map(str, words), stderr=PIPE)
    _, messages = await process.communicate()
    assert process.returncode == 0, messages
    return messages.decode()
