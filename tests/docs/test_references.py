"""The generated references in the repository are current and complete."""

import re
from pathlib import Path

import msgspec
import pytest
from tools.manual.pages import END, regenerated, write
from tools.manual.references import cli, client_attributes, sdk_sections

import corgi

DOCS = Path(__file__).resolve().parents[2] / "docs"
PAGES = [page for page in sorted(DOCS.rglob("*.md")) if b"<!-- generated:" in page.read_bytes()]
INTERNAL = {"join", "topic_known"}  # public by name only, and not in the reference


def read(name):
    return (DOCS / "reference" / f"{name}.md").read_text(encoding="utf-8")


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_generated_reference_is_current(page):
    text = page.read_text(encoding="utf-8")
    assert text.splitlines() == regenerated(text).splitlines(), "update it with: make docs ARGS=--write"


def test_http_reference_ignores_a_struct_of_the_same_name():
    parent = msgspec.defstruct("Parent", [])
    namesake = msgspec.defstruct("Batch", ["entries"], bases=(parent,), module="corgi.gateway.other")
    assert f"### {namesake.__name__}\n\nMessages to publish." in regenerated(read("http"))


@pytest.mark.long
def test_every_argument_has_a_description_and_a_readable_default():
    rows = re.findall(r"^\| (`.+?`) \|(?:([^|]*)\|)?(.*)\|$", cli(), re.MULTILINE)
    items = re.findall(r"^- ((?:`[^`]+`(?:, )?)+)( \(.*?\))?(:.*)?$", cli(), re.MULTILINE)
    assert min(len(rows), len(items)) > 50
    assert [name for name, default, text in rows + items if "<" in default or not text.strip()] == []


def test_shared_argument_is_described_once():
    dead_letters = cli().partition("## corgi dlq\n")[2].partition("\n## ")[0]
    assert dead_letters.count("with this kind of error") == 1
    assert re.search(r"^Shared options: .*`--kind`", dead_letters.partition("### corgi dlq drop")[2], re.MULTILINE)


def test_inherited_member_refers_to_its_description():
    received = read("sdk").partition("### Received\n")[2].partition("\n### ")[0]
    assert re.search(r"^As in \[Message\]\(#message\): .*`offset`", received, re.MULTILINE)
    assert "#### Received.ack" in received


def test_every_reference_is_generated():
    assert {page.stem for page in PAGES} >= {"sdk", "cli", "configuration", "metrics", "http", "errors", "kafka"}


def test_write_replaces_only_the_generated_text(tmp_path):
    page = tmp_path / "page.md"
    page.write_text(f"Before\n<!-- generated: errors -->\nOutdated\n{END}\nAfter\n")
    assert write(tmp_path) == [page]
    text = page.read_text(encoding="utf-8")
    assert text.startswith("Before\n<!-- generated: errors -->\n\n| Code |")
    assert text.endswith(f" |\n\n{END}\nAfter\n")
    assert write(tmp_path) == []


def test_section_without_an_end_is_refused():
    with pytest.raises(ValueError, match="must end with"):
        regenerated(f"<!-- generated: errors -->\nProse\n<!-- generated: metrics -->\n{END}\n")


def test_sdk_reference_has_every_public_name_and_member():
    entries = dict(re.findall(r"^### (\S+)\n(.*?)(?=^###? |\Z)", read("sdk"), re.MULTILINE | re.DOTALL))
    assert list(entries) == [name for section in sdk_sections().values() for name in section]
    kinds = {"Corgi": corgi.Corgi} | {f"mq.{name}": kind for name, kind in client_attributes().items()}
    for name, kind in kinds.items():
        members = {member for member in dir(kind) if not member.startswith(("_", "open_"))} - INTERNAL
        for member in members:
            assert f"#### {name}.{member}\n" in entries[name] or f"| `{member}` |" in entries[name]
    assert "#### mq.users.add\n" in entries["mq.users"]


def test_references_have_only_standard_names():
    assert "open_subscription" not in read("sdk")
    assert "most: int" not in read("sdk")
    assert "### integration.Lender" not in read("sdk")
    assert "--token" in read("cli")
