"""Closing a released feature level and opening the next one, for `tools/release.py`."""

import json
import re
from pathlib import Path

from corgi.base.topics.topic_settings import TABLE

LEVELS = "src/corgi/base/levels.py"
UPGRADE_GUIDE = "docs/guides/operations/upgrading.md"
RELEASED_SETTINGS = "tests/state/released_settings.json"
FILES = (LEVELS, UPGRADE_GUIDE, RELEASED_SETTINGS)
NEWEST = re.compile(r"(?<=^NEWEST = Level\()\d+", re.MULTILINE)
END_OF_NAMES = "# The peer protocol version of the first release of each level."


def newest(root: Path) -> int:
    [level] = NEWEST.findall((root / LEVELS).read_text(encoding="utf-8"))
    return int(level)


def is_newest_closed(root: Path) -> bool:
    return str(newest(root)) in _released_settings(root)


def close_newest(root: Path) -> None:
    """Record the topic settings of the newest level, so that a test fails if it gains one."""
    level = newest(root)
    released = _released_settings(root)
    released.setdefault(str(level), sorted(key for key, row in TABLE.items() if row.level == level))
    (root / RELEASED_SETTINGS).write_text(json.dumps(released, indent=2) + "\n", encoding="utf-8")


def open_next(root: Path, version: str) -> None:
    """Raise the newest level, and give it a heading in `base/levels` and a row in the upgrade guide."""
    released = newest(root)
    level = released + 1
    _substitute(root / LEVELS, NEWEST.pattern, str(level))
    _substitute(root / LEVELS, f"^(?={re.escape(END_OF_NAMES)})", f"# Level {level}, release {version}\n\n")

    def with_next_row(row: re.Match[str]) -> str:
        return f"{row[0]}| {level} | {version} | {row['format']} | {int(row['protocol']) + 1} | |\n"

    last_row = rf"^\| {released} \| [\d.]+ \| (?P<format>\d+) \| (?P<protocol>\d+) \|.*\n"
    guide = root / UPGRADE_GUIDE
    text, count = re.subn(last_row, with_next_row, guide.read_text(encoding="utf-8"), flags=re.MULTILINE)
    assert count == 1, f"{UPGRADE_GUIDE} has {count} rows for level {released}"
    guide.write_text(text, encoding="utf-8")


def rename_release(root: Path, old: str, new: str) -> None:
    """Give the level of an unreleased version, if it has one, another version."""
    _substitute(root / LEVELS, rf"^(# Level \d+, release ){re.escape(old)}$", rf"\g<1>{new}")
    _substitute(root / UPGRADE_GUIDE, rf"^(\| \d+ \| ){re.escape(old)}(?= \|)", rf"\g<1>{new}")


def _released_settings(root: Path) -> dict[str, list[str]]:
    released: dict[str, list[str]] = json.loads((root / RELEASED_SETTINGS).read_text(encoding="utf-8"))
    return released


def _substitute(path: Path, pattern: str, replacement: str) -> None:
    text = re.sub(pattern, replacement, path.read_text(encoding="utf-8"), flags=re.MULTILINE)
    path.write_text(text, encoding="utf-8")
