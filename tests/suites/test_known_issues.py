"""The manual's known issues are exactly the expected failures of the tests."""

import re
from pathlib import Path

TESTS = Path(__file__).resolve().parents[1]
PAGE = TESTS.parent / "docs/reference/known-issues.md"
OWN_FAILURES = {"client/test_virtual_time.py", "suites/known_issues.py"}  # they test or implement a plugin


def sources():
    """Return the text of each test module, except for those whose text contains sample tests."""
    paths = [path for path in TESTS.rglob("*.py") if not path.match("suites/test_*.py")]
    return {path.relative_to(TESTS).as_posix(): path.read_text(encoding="utf-8") for path in paths}


def rows():
    lines = PAGE.read_text(encoding="utf-8").splitlines()
    body = [line for line in lines if line.startswith("| ") and not line.startswith("| Name |")]
    return [line.strip("| ").split(" | ") for line in body]


def test_each_known_issue_has_a_test_and_each_test_a_row():
    marked = {name for text in sources().values() for name in re.findall(r'mark\.known_issue\("([^"]+)"\)', text)}
    assert sorted(row[0].strip("`") for row in rows()) == sorted(marked)


def test_each_row_has_a_trigger_an_effect_and_a_remedy():
    assert [row[0] for row in rows() if len(row) != 4 or not all(row)] == []


def test_no_other_failure_is_expected():
    assert {name for name, text in sources().items() if re.search(r"\.xfail\b", text)} == OWN_FAILURES
