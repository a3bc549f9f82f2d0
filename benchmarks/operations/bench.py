"""The list of cases, and a node on which their rows are measured."""

import argparse
import collections
import contextlib
import json
import os
import resource
import signal
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import aiohttp
import boto3
from brokers.cpu import processor_s

import corgi

type Case = Callable[[Bench, corgi.Corgi, int], Awaitable[None]]

CASES: dict[str, tuple[Case, int]] = {}  # by name, each with its smaller size


def case(size: int) -> Callable[[Case], Case]:
    def register(function: Case) -> Case:
        CASES[function.__name__.replace("_", "-")] = function, size
        return function

    return register


def is_outer(frame: str) -> bool:
    """Return whether nearly every stack of a process has this frame."""
    return any(
        part in frame for part in ("corgi/__main__", "corgi/cli/main", "corgi/cli/programs/server", "corgi/server/run.")
    )


def peak_mib(pid: int) -> int:
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.split("VmHWM:")[1].split()[0]) // 1024


class Bench:
    """One node with its gateway, and the measurement of rows."""

    session: aiohttp.ClientSession

    def __init__(self, options: argparse.Namespace, folder: Path) -> None:
        self.options, self.folder = options, folder

    def start(self) -> None:
        words = ["dev", "--nodes", "1", "--port", "0", "--kafka-port", "0", "--suspicion-ms", "2000", "-o", "json"]
        command = [self.options.corgi, *words, "--dir", self.folder / "cluster"]
        self.dev = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
        self.cluster = json.loads(self.dev.stdout.readline())
        self.node, self.gateway = self.cluster["nodes"][0]["pid"], self.dev.pid
        os.environ["CORGI_CLUSTER"] = self.cluster["native"]

    def stop(self) -> None:
        self.dev.terminate()
        self.dev.wait(60)

    def cpu(self) -> list[float]:
        children = resource.getrusage(resource.RUSAGE_CHILDREN)
        client = time.process_time() + children.ru_utime + children.ru_stime
        return [client, *[processor_s([process]) for process in (self.node, self.gateway)]]

    def report(self, row: str, count: int, used: Sequence[float]) -> None:
        memory = [peak_mib(os.getpid()), peak_mib(self.node)]
        print(json.dumps({"row": row, "us": [one / count * 1e6 for one in used], "mib": memory}), flush=True)

    @contextlib.contextmanager
    def row(self, name: str, count: int | Callable[[], int]) -> Iterator[None]:
        """`count` is a number, or a function that returns it afterwards."""
        with self.profiling(name):
            before = self.cpu()
            yield
            used = [now - then for now, then in zip(self.cpu(), before, strict=True)]
        self.report(name, count() if callable(count) else count, used)

    async def call(self, name: str, call: Callable[[], Awaitable[object]]) -> None:
        """Repeat one call for half a second, after one that is not measured."""
        await call()
        calls = 0
        with self.row(f"{name} /call", lambda: calls):
            end = time.monotonic() + (3 if self.options.profile and self.options.profile in name else 0.5)
            while not calls or time.monotonic() < end:
                await call()
                calls += 1

    @contextlib.contextmanager
    def profiling(self, name: str) -> Iterator[None]:
        if not self.options.profile or self.options.profile not in name:
            yield
            return
        spies = {}
        for role, pid in {"client": os.getpid(), "node": self.node, "gateway": self.gateway}.items():
            words = [
                "record",
                "-p",
                str(pid),
                "-f",
                "raw",
                "-r",
                "100",
                "--nonblocking",
                "-g",
                "-F",
                "-o",
                self.folder / role,
            ]
            spies[role] = subprocess.Popen(["py-spy", *words], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        time.sleep(0.5)
        yield
        for role, spy in spies.items():
            spy.send_signal(signal.SIGINT)
            spy.wait(20)
            own, within, total = collections.Counter(), collections.Counter(), 0
            for line in (self.folder / role).read_text().splitlines() if (self.folder / role).exists() else ():
                stack, count = line.rsplit(" ", 1)
                total += int(count)
                own[stack.split(";")[-1]] += int(count)
                within.update(
                    dict.fromkeys(
                        [one for one in stack.split(";") if "corgi/" in one and not is_outer(one)], int(count)
                    )
                )
            if total >= 20:
                print(f"{name}: {role}, {total} samples", file=sys.stderr)
                for title, counts, most in (("own", own, 6), ("within", within, 30)):
                    for frame, count in counts.most_common(most):
                        print(f"  {title:6} {count / total:4.0%} {frame}", file=sys.stderr)

    def command(self, *words: object, **options: Any) -> bytes:
        command = [self.options.corgi, *map(str, words)]
        done = subprocess.run(command, capture_output=True, check=False, timeout=self.options.seconds, **options)
        assert done.returncode == 0, (words, done.stderr[-300:])
        return done.stdout

    def command_row(self, name: str, *words: object, count: int | None = None, **options: Any) -> bytes:
        with self.row(name if count else f"{name} /call", count or 1):
            return self.command(*words, **options)

    async def http(self, method: str, path: str, params: Mapping[str, Any] | None = None, **options: Any) -> Any:
        async with self.session.request(method, self.cluster["console"] + path, params=params, **options) as response:
            body = await response.read()
            assert response.status < 300, (path, response.status, body[:300])
            return json.loads(body) if response.content_type == "application/json" else body

    async def get(self, row: str, path: str, **params: str) -> None:
        await self.call(row, lambda: self.http("GET", path, params))

    def sqs(self) -> Any:
        keys = {"aws_access_key_id": "dummy", "aws_secret_access_key": "dummy", "region_name": "us-east-1"}
        return boto3.client("sqs", endpoint_url=self.cluster["console"], **keys)
