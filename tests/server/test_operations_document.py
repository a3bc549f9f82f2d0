"""What the page for operators shows can be used as it stands."""

from __future__ import annotations

import re
from pathlib import Path

from corgi.server.config import load

DOCS = Path(__file__).resolve().parents[2] / "docs"
PAGE = (DOCS / "guides/operations/deployment.md").read_text(encoding="utf-8")


def test_the_file_of_a_node_can_be_used(tmp_path: Path) -> None:
    (text,) = re.findall(r"```toml\n(.*?)```", PAGE, re.DOTALL)
    path = tmp_path / "node.toml"
    path.write_text(text)
    config, warnings = load(path, {})
    assert not warnings
    assert [member.node for member in config.everyone] == [1, 2, 3]


def test_the_metrics_are_those_that_there_are() -> None:
    metrics = (DOCS / "reference/configuration.md").read_text(encoding="utf-8").partition("\n## Metrics\n")[2]
    named = set(re.findall(r"`corgi_(\w+)`", PAGE))
    assert named
    assert not [name for name in named if f"`{name}" not in metrics]
