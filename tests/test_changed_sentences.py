"""The comparison of the manual's promises with those of the last release."""

import pytest
from tools.changed_sentences import report

SDK = "docs/reference/sdk.md"
GUIDE = "docs/guides/database.md"
OPTIONS = (
    "## run\n\n| Option | Default | Meaning |\n|---|---|---|\n| `a` | {} | One \\| two. |\n| `b` | {} | Three. |\n"
)


def changes(path: str, old: str, new: str) -> list[str]:
    return list(report({path: old}, {path: new}))


def test_changed_description_is_shown_without_its_neighbours() -> None:
    old = "## cancelled\n\nIt is a flag. An operator sets\nit. Poll it.\n\n## other\n\nThe same.\n"
    new = old.replace("An operator", "An operator or a stop")
    assert changes(SDK, old, new) == [
        f"{SDK}: cancelled",
        "  - An operator sets it.",
        "  + An operator or a stop sets it.",
    ]


def test_layout_links_and_code_are_no_change() -> None:
    old = "## run\n\nIt [retries](a.md). It\nstops.\n\n- One\n- Two\n\n```python\n# Old.\n```\n"
    new = "## run\n\n- Two\n- One\n\nIt stops.\nIt [retries](b.md#c).\n\n```python\n# New.\n```\n<!-- prints: 1 -->\n"
    assert changes(SDK, old, new) == []


def test_cell_belongs_to_its_row_and_column() -> None:
    assert changes(SDK, OPTIONS.format(1, 2), OPTIONS.format(2, 1)) == [
        *(f"{SDK}: run: `a`", "  - Default: 1", "  + Default: 2"),
        *(f"{SDK}: run: `b`", "  - Default: 2", "  + Default: 1"),
    ]


@pytest.mark.parametrize(
    ("heading", "title", "is_shown"),
    [
        *((heading, "Case", True) for heading in ("Failures", "Outages", "Delivery guarantees", "On a full disk")),
        *(("Use", title, True) for title in ("Event", "Refused", "Exit code", "After a recovery")),
        ("Use", "Call", False),
    ],
)
def test_only_the_failure_tables_of_a_guide_count(heading: str, title: str, is_shown: bool) -> None:
    old = f"## {heading}\n\nOld prose.\n\n| {title} | Effect |\n|---|---|\n| A crash | It waits. |\n"
    new = old.replace("Old", "New") + "| A timeout | It counts. |\n"
    shown = [f"{GUIDE}: {heading}: A timeout", "  + It counts."]
    assert changes(GUIDE, old, new) == (shown if is_shown else [])


def test_removed_page_is_shown_but_no_measurement() -> None:
    old = {SDK: "# SDK\nIt waits.", "docs/reference/performance.md": "# Speed\nIt takes 1 s."}
    assert list(report(old, {})) == [f"{SDK}: SDK", "  - It waits."]
