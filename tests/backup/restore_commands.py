"""Helpers that back up and restore a cluster of processes with the real commands."""

import asyncio
import sys
from asyncio.subprocess import PIPE


async def restore(cluster, backup, nodes=(1,)):
    for node in nodes:
        config = cluster.node(node).config
        cluster.down(node)
        cluster.wipe(node)
        config.write_text(config.read_text().replace(cluster.cluster_id, "ab" * 16))
        await command("backup", "restore", backup, "--config", config)
    await asyncio.gather(*map(cluster.up, nodes))


async def command(*words):
    """Run the command, and return its messages."""
    process = await asyncio.create_subprocess_exec(sys.executable, "-m", "corgi", *map(str, words), stderr=PIPE)
    _, messages = await process.communicate()
    assert process.returncode == 0, messages
    return messages.decode()
