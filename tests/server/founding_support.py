"""A local cluster whose nodes run the fixed command line of the shipped unit, chart and Compose file."""

import asyncio
import contextlib
import io
import json
import shutil
import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import corgi
from corgi.cli.main import main
from corgi.client.admin.health import check_health
from corgi.server.local_node import LocalNode
from process_cluster import ProcessCluster
from waiting import PATIENCE_S, eventually


class FixedCommandCluster(ProcessCluster):
    def __init__(self, folder: Path, nodes: int = 3, **options: Any) -> None:
        super().__init__(folder, nodes=nodes, groups=2, **options)
        self.flag = "--bootstrap-if-empty"

    def launch(self, node: LocalNode, arguments: Sequence[str]) -> subprocess.Popen[str]:
        words = [word for word in arguments if word not in ("--bootstrap", "--rejoin")]
        return super().launch(node, [*words, self.flag])

    async def __aenter__(self) -> FixedCommandCluster:
        await asyncio.to_thread(self.start)
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        await asyncio.to_thread(self.stop, grace_s=0.0)
        self.attach_logs(error)

    async def up(self, *numbers: int) -> None:
        await asyncio.to_thread(self.start_nodes, [self.node(number) for number in numbers])

    def down(self, *numbers: int) -> None:
        self.kill_at_once(*numbers)  # nodes with empty disks or different histories never catch up

    def shut_down(self, *numbers: int) -> None:
        """Stop these nodes with all acknowledged writes in their logs. A kill can lose a spare follower's latest."""
        self.wait_for_replication()
        for node in map(self.node, numbers):
            node.process.terminate()
            assert node.process.wait(PATIENCE_S) == 0
            node.process.communicate()  # only now: closing its input is a second signal, which ends it at once

    def wipe(self, *numbers: int) -> None:
        for number in numbers:
            shutil.rmtree(self.node(number).folder)

    def incarnation(self, number: int) -> str | None:
        identity = json.loads((self.node(number).folder / "node.json").read_text())
        return identity.get("founding", {}).get("incarnation", {}).get("id")

    async def health(self, good: Callable[[dict[str, Any]], bool] = lambda report: report["healthy"]) -> dict[str, Any]:
        """Poll the report of `corgi status` until it satisfies ``good``."""
        report: dict[str, Any] = {}

        async def is_good() -> bool:
            nonlocal report
            report = await check_health(mq, links_s=0.2)
            return good(report)

        async with corgi.connect(self.native) as mq:
            await eventually(is_good, lambda: report["problems"])
        return report

    async def logged(self, number: int, text: str) -> None:
        def has_text() -> bool:
            log = self.node(number).log.read_text()
            assert text in log or '"event": "removed"' not in log
            return text in log

        await eventually(has_text, text)

    async def finding(self, code: str) -> None:
        await self.health(lambda report: code in [one["code"] for one in report["findings"]])

    async def publish(self, values: Sequence[bytes], topic: str = "orders") -> None:
        async with corgi.connect(self.native) as mq:
            await mq.topics.create(topic, partitions=4, exist_ok=True)
            await asyncio.gather(*[mq.publish(topic, value, partition=n % 4) for n, value in enumerate(values)])

    async def read(self, topic: str = "orders") -> list[bytes]:
        async with corgi.connect(self.native) as mq:
            return sorted([message.value async for message in mq.replay(topic)])

    async def recover(self, number: int, *words: object) -> tuple[int, str, str]:
        """Run ``corgi cluster recover`` for a node. Return its exit code, stdout and stderr."""

        def run() -> tuple[int, str, str]:
            out, err = io.StringIO(), io.StringIO()
            with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
                code = main(["cluster", "recover", "--config", str(self.node(number).config), *map(str, words)])
            return code, out.getvalue(), err.getvalue()

        return await asyncio.to_thread(run)


def values(tag: str, count: int = 40) -> list[bytes]:
    return [f"{tag}-{number:04d}".encode() for number in range(count)]
