"""The code in the guides runs.

The first code block of a guide is a complete Python program. It is saved as a file and run twice against one broker.
The remaining Python blocks then run in order as one program, in which ``asyncio``, ``corgi`` and a connected client
``mq`` exist and ``await`` is allowed at the top level.

Two comments in a page control the test:

- ``<!-- not run -->`` on the line before a block skips the block. The first block cannot be skipped.
- ``<!-- prints: TEXT -->`` anywhere requires TEXT in the output of the page.
"""

from __future__ import annotations

import ast
import asyncio
import inspect
import re
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

import corgi
from corgi.client.blocking.loop_thread import LoopThread
from corgi.testing.embedded import Broker

ROOT = Path(__file__).resolve().parents[2]
GUIDES = sorted((ROOT / "docs" / "guides").glob("*.md"))
BLOCK = re.compile(r"^(?P<skip><!-- not run -->\n)?```(?P<language>\w*)\n(?P<code>.*?)^```$", re.MULTILINE | re.DOTALL)
PRINTS = re.compile(r"<!-- prints: (.*?) -->")
DEFAULT_CONNECT = re.compile(r"\b(connect|connect_sync)\(\)")


@pytest.fixture
async def broker() -> AsyncIterator[Broker]:
    """A broker on its own thread, so that blocking code in a page cannot stall it."""
    thread = LoopThread()
    running = Broker(kafka=True)
    try:
        thread.call(running.start)
        yield running
        thread.call(running.stop)
    finally:
        thread.close()


def retarget(code: str, broker: Broker) -> str:
    """Replace the addresses of ``corgi dev`` with those of the test's broker."""
    code = DEFAULT_CONNECT.sub(rf"\1({broker.servers!r})", code)
    code = re.sub(r"127\.0\.0\.1:745\d(,127\.0\.0\.1:745\d)*", broker.servers, code)
    return re.sub(r"(127\.0\.0\.1|localhost):9092", broker.kafka_servers, code)


async def run_file(path: Path) -> str:
    """Run a program in a new interpreter and return its output."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, path, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE
    )
    try:
        async with asyncio.timeout(50):
            output, errors = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    assert process.returncode == 0, errors.decode()
    assert b"Traceback" not in errors, errors.decode()
    return output.decode()


@pytest.mark.parametrize("page", GUIDES, ids=lambda page: page.stem)
async def test_the_code_of_a_guide_runs(
    page: Path, broker: Broker, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    text = page.read_text(encoding="utf-8")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CORGI_CLUSTER", broker.servers)
    first, *others = BLOCK.finditer(text)
    assert (first["language"], first["skip"]) == ("python", None), "a guide starts with a complete Python program"
    program = tmp_path / "first_block.py"
    program.write_text(retarget(first["code"], broker), encoding="utf-8")
    output = await run_file(program) + await run_file(program)

    async with corgi.connect(broker.servers) as mq:
        scope: dict[str, Any] = {"__name__": "guide", "asyncio": asyncio, "corgi": corgi, "mq": mq}
        for block in others:
            if block["language"] == "python" and not block["skip"]:
                code = "\n" * text.count("\n", 0, block.start("code")) + retarget(block["code"], broker)
                compiled = compile(code, str(page), "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)
                if inspect.isawaitable(result := eval(compiled, scope)):  # noqa: S307 - our own document
                    await result
    output += capsys.readouterr().out
    assert not [expected for expected in PRINTS.findall(text) if expected not in output], output
