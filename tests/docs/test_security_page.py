"""The security page names a test for each claim, and those tests exist."""

import re
from pathlib import Path

import pytest

pytestmark = pytest.mark.long


ROOT = Path(__file__).resolve().parents[2]


def test_each_claim_names_a_test_that_exists() -> None:
    page = (ROOT / "docs/reference/security.md").read_text(encoding="utf-8")
    lines = page.split("## What is not protected")[0].splitlines()
    claims = [line for line in lines if line.startswith("| ") and not line.endswith("| Test |")]
    sources = "".join(path.read_text(encoding="utf-8") for path in (ROOT / "tests").rglob("test_*.py"))
    assert claims
    for claim in claims:
        names = re.findall(r"`(test_\w+)`", claim)
        assert names, claim
        assert all(f"def {name}(" in sources for name in names), claim
