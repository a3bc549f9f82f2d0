"""The code blocks of the Kubernetes guide, which the scenarios run as they are printed."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PAGE = "docs/guides/operations/kubernetes.md"
HEADING_OR_BLOCK = re.compile(r"^#+ (?P<heading>[^\n]+)$|^```\w+\n(?P<block>.*?)^```$", re.MULTILINE | re.DOTALL)


def block(heading: str, containing: str = "", *, source: Path = ROOT) -> str:
    """Return the only code block under ``heading`` that has the text ``containing``."""
    found = []
    section = ""
    for part in HEADING_OR_BLOCK.finditer((source / PAGE).read_text(encoding="utf-8")):
        if part["heading"]:
            section = part["heading"]
        elif section == heading and containing in part["block"]:
            found.append(part["block"])
    assert len(found) == 1, f"the guide has {len(found)} blocks with {containing!r} under {heading!r}"
    return found[0]
