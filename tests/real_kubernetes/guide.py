"""The commands and values of the Kubernetes guide, which the scenarios use as they are printed."""

import re
from pathlib import Path
from typing import Any

import yaml

ROOT = Path(__file__).resolve().parents[2]
PAGE = "docs/guides/operations/kubernetes.md"
HEADING_OR_CODE = re.compile(
    r"^#+ (?P<heading>[^\n]+)$|^```\w+\n(?P<block>.*?)\n```$|`(?P<inline>[^`\n]+)`", re.MULTILINE | re.DOTALL
)


def block(heading: str, containing: str = "", *, source: Path = ROOT) -> str:
    """Return the only code block under ``heading`` that has the text ``containing``."""
    return _find("block", heading, containing, source)


def inline(heading: str, containing: str) -> str:
    """Return the only code in the prose under ``heading`` that has the text ``containing``."""
    return _find("inline", heading, containing, ROOT)


def values(heading: str, containing: str = "") -> dict[str, Any]:
    return yaml.safe_load(block(heading, containing))


def _find(kind: str, heading: str, containing: str, source: Path) -> str:
    found = set()
    section = ""
    for part in HEADING_OR_CODE.finditer((source / PAGE).read_text(encoding="utf-8")):
        section = part["heading"] or section
        if section == heading and part[kind] and containing in part[kind]:
            found.add(part[kind])
    assert len(found) == 1, f"the guide has {len(found)} matches of {containing!r} under {heading!r}"
    return found.pop()
