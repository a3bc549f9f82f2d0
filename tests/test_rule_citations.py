"""Every citation of a consensus rule includes the rule's title, so that a stale number cannot refer to another rule."""

import re
from pathlib import Path

import pytest

from corgi.broker.recovery.identity import NEXT
from corgi.broker.transactions.record_format import NEXT as NEXT_PHASE

pytestmark = pytest.mark.long


ROOT = Path(__file__).resolve().parent.parent
PAGE = (ROOT / "docs/internals/consensus.md").read_text(encoding="utf-8")
TITLES = {int(number): title for number, title in re.findall(r"^(\d+)\. \*\*(.+?)\*\*", PAGE, re.MULTILINE)}
FILES = [*(ROOT / "src").rglob("*.py"), *(ROOT / "docs").rglob("*.md")]


def words(text: str) -> str:
    return " ".join(re.findall(r"\w+", text.lower()))


def test_each_citation_names_its_rule() -> None:
    assert list(TITLES) == list(range(1, len(TITLES) + 1))
    cited = 0
    for path in FILES:
        text = path.read_text(encoding="utf-8")
        for number, rest in re.findall(r"\brule (\d+)\b(.{0,60})", text, re.DOTALL):
            cited += 1
            said, title = words(rest), words(TITLES[int(number)])
            assert said.startswith(" ".join(title.split()[:3])), f"{path.name}: rule {number} is: {TITLES[int(number)]}"
    assert cited > 5


def test_consensus_page_has_the_voting_table() -> None:
    rows = [(told, after, when) for (told, after), when in NEXT.items()]
    assert re.findall(r"^\| (asking|recovering|voting) \| (\w+) \| (.+) \|$", PAGE, re.MULTILINE) == rows


def test_adr_has_the_transaction_table() -> None:
    page = (ROOT / "docs" / "adr" / "0009-transactions.md").read_text(encoding="utf-8")
    rows = [(stood.name.lower(), after.name.lower(), when) for (stood, after), when in NEXT_PHASE.items()]
    assert re.findall(r"^\| (done|open|commit|abort|staged) \| (\w+) \| (.+) \|$", page, re.MULTILINE) == rows


def test_adr_names_existing_tests_for_each_handle() -> None:
    page = (ROOT / "docs/adr/0032-incarnations.md").read_text(encoding="utf-8")
    sources = "".join([path.read_text(encoding="utf-8") for path in (ROOT / "tests").rglob("test_*.py")])
    defined = set(re.findall(r"def (test_\w+)", sources))
    _heading, *rows = re.findall(r"^\| .+", page, re.MULTILINE)
    assert rows
    for row in rows:
        named = set(re.findall(r"`(test_\w+)`", row))
        assert named, row
        assert named <= defined, row
