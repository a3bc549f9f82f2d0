"""The program of the README runs, also on a cluster where it has run before."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from corgi.testing.plugin import RunningBroker

README = Path(__file__).resolve().parents[2] / "README.md"
BLOCK = re.compile(r"^```python\n(.*?)^```$", re.MULTILINE | re.DOTALL)
CONNECT = re.compile(r"\bconnect\([^)]*\)")
RUN = "asyncio.run(main())\n"


def programs(servers: str) -> list[Any]:
    """Their ``main``, for this event loop."""
    found = []
    for block in BLOCK.findall(README.read_text(encoding="utf-8")):
        assert block.endswith(RUN)
        scope: dict[str, Any] = {"__name__": "readme"}
        exec(CONNECT.sub(f"connect({servers!r})", block.removesuffix(RUN)), scope)  # noqa: S102 - our own document
        found.append(scope["main"])
    return found


async def test_readme_example_runs_twice(corgi_embedded: RunningBroker, capsys: pytest.CaptureFixture[str]) -> None:
    (publish,) = programs(corgi_embedded.servers)
    for _ in range(2):
        await publish()
    assert capsys.readouterr().out == "b'table-4' b'2 coffees'\n" * 2
