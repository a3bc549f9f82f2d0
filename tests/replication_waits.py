"""Waiting for replication in a cluster of real processes."""

import asyncio


async def caught_up(mq, nodes: int) -> None:
    """Wait until every replica has applied all acknowledged writes. A healthy follower may still lack the latest."""
    newest: dict[int, int] = {}
    async with asyncio.timeout(60):
        while True:
            replies = await mq.status()
            if len(replies) == nodes:
                replicas = [group for reply in replies for group in reply.groups if group.role != "absent"]
                newest = newest or dict(sorted((one.group, one.applied) for one in replicas))
                if all(one.applied >= newest[one.group] for one in replicas):
                    return
            await asyncio.sleep(0.05)
