"""The demos' cluster. Its timeouts are long, so that a slow or busy machine only makes a demo take longer."""

import asyncio
from collections.abc import Sequence
from dataclasses import replace

from demo_client import TIMEOUT_S, connect

from corgi import CorgiError
from corgi.server.local import LocalCluster, LocalOptions
from corgi.server.local_node import LocalNode

SUSPICION_MS = 10_000  # a killed node is still noticed at once, because its sockets close
POLL_S = 0.1


class DemoCluster(LocalCluster):
    """Node processes on this machine. After ``start``, all of them vote, so any one may be killed."""

    leaders_timeout_s = TIMEOUT_S

    def __init__(self, options: LocalOptions) -> None:
        super().__init__(replace(options, suspicion_ms=SUSPICION_MS))

    def start(self) -> None:
        super().start()
        try:
            asyncio.run(self._wait_until_healthy())
        except BaseException:
            self.stop()
            raise

    def start_nodes(self, nodes: Sequence[LocalNode], *, timeout_s: float = TIMEOUT_S) -> None:
        super().start_nodes(nodes, timeout_s=timeout_s)

    async def _wait_until_healthy(self) -> None:
        now = asyncio.get_running_loop().time
        deadline = now() + TIMEOUT_S
        async with connect(self.native) as mq:
            while problems := (await mq.health())["problems"]:
                if now() > deadline:
                    raise CorgiError("timeout", f"the cluster is not healthy: {problems[0]}", hint="run the demo again")
                await asyncio.sleep(POLL_S)
