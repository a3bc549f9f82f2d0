"""The generated sections of the committed pages.

A section starts with the line ``<!-- generated: NAME -->``, and ends with END. A test checks that all are current.
"""

import re
from pathlib import Path

from tools.manual.references import GENERATORS

END = "<!-- end of generated text; update it with: make docs ARGS=--write -->"
SECTION = re.compile(rf"^(<!-- generated: (\w+) -->)\n.*?^{re.escape(END)}$", re.MULTILINE | re.DOTALL)


def regenerated(text: str) -> str:
    """Return a page with the current text in each of its generated sections."""
    result, count = SECTION.subn(lambda found: f"{found[1]}\n\n{GENERATORS[found[2]]()}\n\n{END}", text)
    if count != text.count("<!-- generated:"):
        raise ValueError(f"every generated section must end with the line {END}")
    return result


def write(docs: Path) -> list[Path]:
    """Update the generated sections of the pages under ``docs``. Return the pages that changed."""
    changed = []
    for page in sorted(docs.rglob("*.md")):
        old = page.read_text(encoding="utf-8")
        new = regenerated(old)
        if new != old:
            page.write_text(new, encoding="utf-8")
            changed.append(page)
    return changed
