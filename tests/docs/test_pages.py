"""The hand-written pages agree with the program."""

import re
import tomllib
from pathlib import Path

import pytest
from tools.manual.markdown import anchor
from tools.manual.pages import SECTION
from tools.manual.site import stage

import corgi
from corgi.base.batches.compression import CODECS
from corgi.base.cluster.impairments import Cause
from corgi.base.errors import BY_CODE
from corgi.base.levels import PEER_VERSIONS, SERVED
from corgi.cli import connection_options
from corgi.cli.exit_codes import INTERRUPTED, TERMINATED, Exit
from corgi.client.core.options import ACKS
from corgi.client.topics.generated_settings import TopicSettings
from corgi.mirror.copier import Totals
from corgi.mirror.metrics import MirrorMetrics
from corgi.server.config import load
from corgi.server.metric_catalog import METRICS

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
MANUAL = [ROOT / "README.md", *(page for page in sorted(DOCS.rglob("*.md")) if page.parent.name != "adr")]
LEVEL_OR_RELEASE = re.compile(
    r"""
    \blevels?\ (?:to\ )?\d+
    | \b(?:below|before)\ (?:\w+\ )?feature\ level
    | \breleases?\ \d+\.\d+
    | (?<![\d.])0\.\d+\.\d+(?!\.?\d)  # not a part of an IP address
    """,
    re.IGNORECASE | re.VERBOSE,
)


def read(name: str) -> str:
    return (DOCS / name).read_text(encoding="utf-8")


def prose(page: Path) -> str:
    """Return a page without its generated sections."""
    return SECTION.sub("", page.read_text(encoding="utf-8"))


def levels_and_releases(text: str) -> list[str]:
    """Return the mentions of a particular feature level or release, also across lines and links."""
    plain = " ".join(re.sub(r"\[|\]\([^)]*\)", "", text).split())
    return LEVEL_OR_RELEASE.findall(plain)


def test_every_page_is_in_the_navigation() -> None:
    navigation = str(tomllib.loads((ROOT / "zensical.toml").read_text(encoding="utf-8"))["project"]["nav"])
    pages = {str(page.relative_to(DOCS)) for page in MANUAL[1:]}
    assert set(re.findall(r"[\w/-]+\.md", navigation)) == pages


def test_the_table_of_pages_lists_every_page() -> None:
    page = DOCS / "index.md"
    rows = "\n".join(line for line in prose(page).splitlines() if line.startswith("| "))
    listed = {page.parent / path for path in re.findall(r"\]\(([\w/-]+\.md)\)", rows)}
    assert not {*MANUAL[1:]} - listed - {DOCS / "index.md"}


def test_the_site_has_no_decision_record(tmp_path: Path) -> None:
    stage(tmp_path)
    staged = tmp_path / "docs"
    assert {page.relative_to(staged) for page in staged.rglob("*.md")} == {
        page.relative_to(DOCS) for page in MANUAL[1:]
    }
    assert not [page.name for page in MANUAL[1:] if re.search(r"\]\([./]*adr/", page.read_text(encoding="utf-8"))]


def test_each_picture_is_shown_and_loads_nothing() -> None:
    concepts = "".join(map(prose, (DOCS / "concepts").glob("*.md")))
    pictures = list((DOCS / "pictures").glob("*.svg"))
    assert pictures
    for picture in pictures:
        assert f"](../pictures/{picture.name})" in concepts
        assert not re.search(r"href|@import|url\((?!#)", picture.read_text(encoding="utf-8"))


def test_the_readme_is_short() -> None:
    text = (ROOT / "README.md").read_text(encoding="utf-8")
    limits = text.partition("\n## Limits\n")[2].partition("\n## ")[0]
    assert len(text.split()) <= 1000
    assert 1 <= limits.count("\n- ") <= 6


def test_the_upgrade_guide_has_every_feature_level() -> None:
    guide = read("guides/operations/upgrading.md")
    rows = re.findall(r"^\| (\d+) \| ([\d.]+) \| \d+ \| (\d+).*? \| (.*?) ?\|$", guide, re.MULTILINE)
    served = {level: version for level, version in PEER_VERSIONS.items() if level >= SERVED}
    assert {int(level): int(version) for level, _, version, _ in rows} == served
    documented = re.findall(r"^## Level (\d+)$", read("reference/feature-levels.md"), re.MULTILINE)
    assert not {level for level, _, _, enables in rows if enables} - set(documented)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("Below\nfeature level\n6, it waits.", True),
        ("It needs [feature level](upgrading.md#feature-levels) 2.", True),
        ("Raise the feature level to 3.", True),
        ("Below that feature level, it waits.", True),
        ("Workers before 0.7.0.", True),
        ("Release 1.2 reads less.", True),
        ("Raise the feature level, and connect to 10.0.1.0 or 127.0.0.1 within 0.5 s.", False),
    ],
)
def test_mention_of_a_level_or_release_is_detected(text: str, expected: bool) -> None:
    assert bool(levels_and_releases(text)) is expected


def test_only_the_upgrade_guide_names_levels_and_releases() -> None:
    pages = [page for part in ("getting-started", "concepts", "guides") for page in (DOCS / part).rglob("*.md")]
    pages.remove(DOCS / "guides/operations/upgrading.md")
    found = [f"{page.name}: {mention}" for page in pages for mention in levels_and_releases(prose(page))]
    assert not found, 'move these cases to "Older clients and nodes" in reference/releases.md'


@pytest.mark.parametrize("name", ["reference/status.md", "guides/operations/troubleshooting.md"])
def test_every_finding_about_object_storage_is_explained(name: str) -> None:
    source = (ROOT / "src/corgi/client/admin/object_findings.py").read_text(encoding="utf-8")
    findings = re.findall(r'append\(\("([a-z-]+)"', source)
    assert "object-store-displaced" in findings
    assert not [code for code in findings if f"`{code}`" not in read(name)]


def assert_links_lead_to_headings(page: Path) -> int:
    """Check the relative links of a page that the site's build does not see, and return their number."""
    links = re.findall(r"\]\(([\w./-]+)(?:#([\w-]+))?\)", page.read_text(encoding="utf-8"))
    for path, fragment in links:
        headings = re.findall(r"^#+ (.*)", (page.parent / path).read_bytes().decode(errors="replace"), re.MULTILINE)
        assert not fragment or fragment in map(anchor, headings), f"{page.name}: {path}#{fragment}"
    return len(links)


@pytest.mark.parametrize("name", ["README.md", "CHANGELOG.md", "CONTRIBUTING.md", "RELEASING.md", "SECURITY.md"])
def test_links_from_outside_the_site_lead_to_a_page_and_heading(name: str) -> None:
    assert assert_links_lead_to_headings(ROOT / name)


def test_links_of_decision_records_lead_to_a_page_and_heading() -> None:
    assert sum(map(assert_links_lead_to_headings, (DOCS / "adr").glob("*.md")))


def test_commands_in_the_manual_use_existing_standard_names() -> None:
    sections = re.findall(r"^#+ corgi ([^\n]+)\n(.*?)(?=^##|\Z)", read("reference/cli.md"), re.MULTILINE | re.DOTALL)
    options = {name: set(re.findall(r"`(--[\w-]+)`", text)) for name, text in sections}
    groups = {name.split()[0] for name in options if " " in name}
    common = {"--cluster", "--output", "--help", *connection_options.FLAGS}
    wrong = []
    for page in MANUAL:
        for line in re.findall(r"(?:^|`|\| |&& )corgi ([a-z][^`|&#\n]*)", prose(page), re.M):
            words = line.split()
            command = " ".join(words[: 2 if words[0] in groups else 1])
            command = nested if (nested := " ".join(words[:3])) in options else command
            if command not in options and options.get(words[0]):  # a group that is also a command: corgi backup FOLDER
                command = words[0]
            flags = {word for word in words if word.startswith("--")} - common
            if command not in options or flags - options[command]:
                wrong.append(f"{page.name}: corgi {line}")
    assert not wrong


def test_examples_give_each_topic_name_one_kind() -> None:
    kinds: dict[str, set[str]] = {}
    for page in MANUAL:
        for name, options in re.findall(r'topics\.create\(\s*"([\w.-]+)"([^)]*)\)', prose(page)):
            assert "queues=" not in options, f"{page.name}: create {name} with a kind"
            kind = re.search(r'kind="(\w+)"', options)
            kinds.setdefault(name, set()).add(kind[1] if kind else "stream")
    assert kinds["signups"] == {"events"}
    assert {name: found for name, found in kinds.items() if len(found) > 1} == {}


def test_metrics_in_the_manual_exist() -> None:
    text = "".join(map(prose, MANUAL))
    prefix_list = re.compile(r"begin with `corgi_[^.]*")
    for prefix in re.findall(r"`corgi_(\w+)`", " ".join(prefix_list.findall(text))):
        assert any(name.startswith(prefix) for name in METRICS), prefix
    named = set(re.findall(r"`corgi_(\w+)`", prefix_list.sub("", text)))
    assert "voting" in named
    of_mirror = {family.name.removeprefix("corgi_") for family in MirrorMetrics(Totals()).collect()}
    not_metrics = {
        "embedded",
        "checkpoints",
        "checkpoints_history",
        "checkpoints_letters",
        "outbox",
        "stored_outbox",
        "worker",
        "key",
        "dedup_id",
    }  # a fixture, tables, a command, options
    assert not {name.removesuffix("_total") for name in named} - {*METRICS, *not_metrics, *of_mirror}


def test_troubleshooting_names_existing_errors_and_findings() -> None:
    named = set(re.findall(r"`([a-z]+(?:-[a-z]+)+)`", read("guides/operations/troubleshooting.md")))
    admin = ROOT / "src/corgi/client/admin"
    health = "".join(path.read_text(encoding="utf-8") for path in (admin / "health.py", *admin.glob("*_findings.py")))
    findings = re.findall(r'"([a-z-]+)"', health)
    assert {"no-quorum", "short-of-cpu"} <= named
    assert not named - {*BY_CODE, *findings, *Cause, "corgi-client"}


def test_every_exit_code_is_listed() -> None:
    listed = re.findall(r"^\| (\d+) \|", read("reference/cli.md"), re.MULTILINE)
    assert set(map(int, listed)) == {*Exit, INTERRUPTED, TERMINATED}


def test_every_client_option_and_topic_setting_is_explained() -> None:
    assert not [name for name in corgi.connect.__kwdefaults__ if f"| `{name}` |" not in read("guides/connecting.md")]
    assert not [name for name in CODECS if f'"{name}"' not in read("guides/connecting.md")]
    assert not [name for name in ACKS if f'"{name}"' not in read("guides/publishing.md")]
    assert not [name for name in TopicSettings.__annotations__ if f"`{name}`" not in read("guides/topics.md")]


def test_the_deployment_guide_has_a_valid_configuration(tmp_path: Path) -> None:
    (text,) = re.findall(r"```toml\n(.*?)```", read("guides/operations/deployment.md"), re.DOTALL)
    path = tmp_path / "node.toml"
    path.write_text(text)
    config, warnings = load(path, {})
    assert not warnings
    assert [member.node for member in config.everyone] == [1, 2, 3]
