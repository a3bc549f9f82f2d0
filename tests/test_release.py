"""The release script, the changelog and the workflow. tests/installs has the checks of the wheels themselves."""

import json
import re
import runpy
import shutil
from datetime import date
from pathlib import Path

import pytest
from tools import feature_levels, previous_manual, release, wheels
from tools.release import CHANGELOG, ROOT, VERSION_LINES, ReleaseError

import corgi
from corgi.base import levels
from corgi.base.topics.topic_settings import TABLE
from corgi.core.paxos.catalog import PEER_VERSION
from distribution_support import succeed

DAY = date(2030, 1, 2)
RELEASED = "## 7.9.0 (2029-01-01)\n\n- Old.\n"
OPENING = "### Highlights\n\n- Fast.\n\n### Required actions\n\nNone.\n\n"


@pytest.fixture
def released(tmp_path: Path) -> Path:
    """The files with a version or a feature level, just after the release of 7.9.0."""
    for name in [*dict(VERSION_LINES), *feature_levels.FILES]:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, tmp_path / name)
    (tmp_path / CHANGELOG).write_text(f"# Changelog\n\n{RELEASED}")
    settings = json.loads((tmp_path / feature_levels.RELEASED_SETTINGS).read_text())
    settings.pop(str(levels.NEWEST), None)  # the next start closes it
    (tmp_path / feature_levels.RELEASED_SETTINGS).write_text(json.dumps(settings))
    return tmp_path


@pytest.fixture
def root(released: Path) -> Path:
    """The same just after the start of 7.10.0."""
    release.start(released, "7.10.0")
    return released


@pytest.fixture
def ready(root: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The same with a complete changelog, as if committed."""
    write_section(root, OPENING)
    monkeypatch.setattr(release, "_check_committed", lambda _: None)
    monkeypatch.setattr(release, "run_previous_manual", lambda _: None)
    monkeypatch.setattr(release, "describe_changed_sentences", lambda _: "The changed sentences")
    return root


def write_section(root: Path, text: str) -> None:
    (root / CHANGELOG).write_text(f"# Changelog\n\n## 7.10.0 (unreleased)\n\n{text}{RELEASED}")


def test_repository_has_one_version() -> None:
    assert release.common_version(ROOT) == corgi.__version__


def test_releases_since_0_4_open_with_highlights_and_actions() -> None:
    sections = list(release.SECTION.finditer((ROOT / CHANGELOG).read_text(encoding="utf-8")))
    assert "unreleased" not in [section["date"] for section in sections[1:]]
    for section in sections[:-3]:
        if section["date"] != "unreleased":
            release.check_opening(section)


def test_newest_required_actions_can_be_released() -> None:
    release.check_actions(next(release.SECTION.finditer((ROOT / CHANGELOG).read_text(encoding="utf-8"))))


def test_start_changes_only_the_versions(root: Path) -> None:
    assert release.common_version(root) == "7.10.0"
    for name, _ in VERSION_LINES:
        assert (root / name).read_text().replace("7.10.0", corgi.__version__) == (ROOT / name).read_text()


def levels_in(root: Path) -> dict:
    return runpy.run_path(str(root / feature_levels.LEVELS))


def test_start_opens_no_feature_level(root: Path) -> None:
    assert levels_in(root)["NEWEST"] == levels.NEWEST
    assert feature_levels.is_newest_closed(root)


def test_release_gets_one_feature_level(root: Path) -> None:
    level = levels.NEWEST + 1
    assert release.open_level(root) == level
    release.start(root, "8.0.0")
    assert release.open_level(root) == level
    assert levels_in(root)["NEWEST"] == level
    assert levels_in(root)["PEER_VERSIONS"] == levels.PEER_VERSIONS | {level: PEER_VERSION + 1}
    assert f"\n# Level {level}, release 8.0.0\n" in (root / feature_levels.LEVELS).read_text()
    row = rf"\n\| {level} \| 8\.0\.0 \| \d+ \| {PEER_VERSION + 1} \| \|\n"
    assert re.search(row, (root / feature_levels.UPGRADE_GUIDE).read_text())


def test_start_records_the_settings_of_the_released_level(released: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(feature_levels, "TABLE", {"colour": TABLE["queues"]._replace(level=levels.NEWEST)})
    release.start(released, "7.10.0")
    recorded = json.loads((released / feature_levels.RELEASED_SETTINGS).read_text())
    assert recorded[str(levels.NEWEST)] == ["colour"]
    assert str(levels.NEWEST + 1) not in recorded


def test_only_an_unreleased_minor_version_gets_a_level(released: Path) -> None:
    with pytest.raises(ReleaseError, match="was released"):
        release.open_level(released)
    release.start(released, "7.9.1")
    with pytest.raises(ReleaseError, match="patch release"):
        release.open_level(released)
    release.start(released, "7.10.0")
    assert release.open_level(released) == levels.NEWEST + 1


def test_start_renames_an_unreleased_section(ready: Path) -> None:
    release.start(ready, "8.0.0")
    assert (ready / CHANGELOG).read_text() == f"# Changelog\n\n## 8.0.0 (unreleased)\n\n{OPENING}{RELEASED}"


@pytest.mark.parametrize("version", ["7.9.0", "7.9.1", "7.8.1", "8.0", "v8.0.0"])
def test_start_refuses_an_old_or_malformed_version(root: Path, version: str) -> None:
    release.open_level(root)
    with pytest.raises(ReleaseError, match=version):
        release.start(root, version)
    assert release.common_version(root) == "7.10.0"


def test_finish_refuses_different_versions(ready: Path) -> None:
    chart = ready / "deploy/helm/corgi/Chart.yaml"
    chart.write_text(chart.read_text().replace("version: 7.10.0", "version: 0.2.0"))
    with pytest.raises(ReleaseError, match=r"0\.2\.0 in deploy/helm"):
        release.finish(ready, DAY)


@pytest.mark.parametrize("text", ["", OPENING.replace("None.", ""), f"### Fixed\n\n- A bug.\n\n{OPENING}"])
def test_finish_refuses_a_changelog_without_its_opening(ready: Path, text: str) -> None:
    write_section(ready, text)
    with pytest.raises(ReleaseError, match="does not open with"):
        release.finish(ready, DAY)


@pytest.mark.parametrize(
    ("actions", "problem"),
    [
        ("- **Changes programs:** Handle every message.", "what users gain"),
        ("- **Changes cluster:** Restart. *Gain:* Speed.\n  - **Changes programs:** Handle all.", "what users gain"),
        ("- **Changes scripts:** Add a flag. *Gain:*", "what users gain"),
        ("- **Changes configuration:** *Gain:* No loss.", "gives no step"),
        ("- **Changes cluster, rights:** Grant Write.", "what users gain"),
        ("- **Changes little:** Add a flag.", "unknown subject 'little'"),
        ("- Load the alert rules.", "does not say what it changes"),
        ("- **Changes cluster:** Verify the store.\n* Add a flag.", "does not say what it changes"),
        ("None.\n\nBut add a flag.", "does not say what it changes"),
    ],
)
def test_finish_refuses_an_unexplained_or_undeclared_action(ready: Path, actions: str, problem: str) -> None:
    write_section(ready, OPENING.replace("None.", actions))
    with pytest.raises(ReleaseError, match=problem):
        release.finish(ready, DAY)


def test_wording_of_a_declared_action_is_not_interpreted(ready: Path) -> None:
    actions = "- **Changes upgrade steps, monitoring:** Upgrade the mirror first.\n  Scripts and rights stay."
    write_section(ready, OPENING.replace("None.", actions))
    release.check_actions(release.newest_section(ready))


def test_break_with_a_step_and_a_gain_announces_its_names(ready: Path) -> None:
    actions = "- **Changes cluster:** Run `corgi status`.\n- **Changes programs:** Omit `old=`.\n  *Gain:* No loss."
    write_section(ready, OPENING.replace("None.", actions))
    release.check_actions(release.newest_section(ready))
    assert [one.codes for one in release.breaks_since(ready, "7.9.0")] == [["old="]]
    assert release.breaks_since(ready, "7.10.0") == []


def test_finish_needs_the_commit_of_the_previous_release(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_section(root, OPENING)
    monkeypatch.setattr(release, "_check_committed", lambda _: None)
    record_releases(root, {})
    with pytest.raises(ReleaseError, match=r"the commit of 7\.9\.0 is unknown"):
        release.finish(root, DAY)


def record_releases(root: Path, releases: dict) -> None:
    path = root / previous_manual.RELEASE_SOURCES
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"RELEASES = {releases!r}\n")


@pytest.mark.integration("git")
def test_previous_manual_runs_its_own_pages_against_new_code(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(previous_manual, "TESTS", ("tests/test_page.py",))
    monkeypatch.setattr(previous_manual, "FROM_RELEASE", ("README.md",))
    page = "Path(__file__).resolve().parents[1] / 'README.md'"
    (root / "tests/test_page.py").write_text(f"from pathlib import Path\ndef test_page(): exec(({page}).read_text())\n")
    (root / "pytest.ini").write_text("[pytest]\naddopts = --disable-plugin-autoload\n")
    (root / "README.md").write_text("from product import old_name")
    succeed("git", "init", cwd=root)
    succeed("git", "add", "README.md", "tests/test_page.py", cwd=root)
    succeed("git", "-c", "user.name=Test", "-c", "user.email=test@example.com", "commit", "-m", "Release", cwd=root)
    record_releases(root, {"7.9.0": ("HEAD", 1)})
    (root / "README.md").write_text("from product import new_name")

    (root / "product.py").write_text("old_name = new_name = 1")
    release.run_previous_manual(root)
    (root / "product.py").write_text("new_name = 1")
    with pytest.raises(ReleaseError, match=r"test_page\.py.* has failed"):
        release.run_previous_manual(root)
    record_releases(root, {"7.9.0": ("absent", 1)})
    with pytest.raises(ReleaseError, match="cannot be read"):
        release.run_previous_manual(root)


@pytest.mark.integration("git")
def test_sentences_are_compared_with_the_commit_of_the_last_release(root: Path) -> None:
    page = root / "docs/reference/sdk.md"
    page.parent.mkdir(parents=True, exist_ok=True)
    page.write_text("# SDK\n\nIt waits.\n")
    succeed("git", "init", cwd=root)
    succeed("git", "add", "docs", cwd=root)
    succeed("git", "-c", "user.name=Test", "-c", "user.email=test@example.com", "commit", "-m", "Release", cwd=root)
    record_releases(root, {"7.9.0": ("HEAD", 1)})
    assert release.describe_changed_sentences(root).startswith("No sentence")
    page.write_text("# SDK\n\nIt fails.\n")
    assert "  - It waits.\n  + It fails.\n" in release.describe_changed_sentences(root)
    record_releases(root, {"7.9.0": ("absent", 1)})
    with pytest.raises(ReleaseError, match="cannot be read"):
        release.describe_changed_sentences(root)


def test_finish_shows_the_changed_sentences(
    ready: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(release, "_build_and_test", lambda *_: None)
    release.finish(ready, DAY)
    assert capsys.readouterr().out == "The changed sentences\n"


def test_finish_dates_the_changelog_once(ready: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(release, "_build_and_test", lambda *_: None)
    assert release.finish(ready, DAY) == "7.10.0"
    assert (ready / CHANGELOG).read_text() == f"# Changelog\n\n## 7.10.0 (2030-01-02)\n\n{OPENING}{RELEASED}"
    with pytest.raises(ReleaseError, match="was released on 2030-01-02"):
        release.finish(ready, DAY)


@pytest.mark.extended
def test_failed_build_leaves_no_date_and_no_wheel(ready: Path) -> None:
    """corgi-mq can be built, but the client lacks its files."""
    for name in ("README.md", "LICENSE"):
        shutil.copy(ROOT / name, ready)
    shutil.copytree(ROOT / "src/standalone", ready / "src/standalone")
    with pytest.raises(ReleaseError, match="hatchling build"):
        release.finish(ready, DAY)
    assert release.newest_section(ready)["date"] == "unreleased"
    assert not (ready / "dist").exists()


@pytest.mark.extended
def test_skipped_test_fails_the_release(tmp_path: Path) -> None:
    tests = tmp_path / "test_wheel.py"
    tests.write_text("def test_passes(): pass\n")
    release._run_tests(tmp_path, tests.name)
    tests.write_text("import unittest\ndef test_passes(): pass\ndef test_installs(): raise unittest.SkipTest\n")
    with pytest.raises(ReleaseError, match="skipped: 1"):
        release._run_tests(tmp_path, tests.name)


@pytest.mark.integration("git")
def test_finish_refuses_untracked_files(root: Path) -> None:
    write_section(root, OPENING)
    succeed("git", "init", cwd=root)
    with pytest.raises(ReleaseError, match=r"\?\? src/"):
        release.finish(root, DAY)


def test_no_runtime_dependency_is_excused_from_having_wheels() -> None:
    runtime = {pin["name"] for pin in wheels.PIN.finditer((ROOT / "requirements.txt").read_text(encoding="utf-8"))}
    assert "msgspec" in runtime
    assert not runtime & set().union(*wheels.KNOWN_GAPS.values())


def test_workflow_only_calls_make_targets() -> None:
    targets = re.findall(r"^([a-z-]+):.*## ", (ROOT / "Makefile").read_text(encoding="utf-8"), re.MULTILINE)
    commands = re.findall(r"\brun: (.*)", (ROOT / ".github/workflows/ci.yml").read_text(encoding="utf-8"))
    assert "make test" in commands
    assert set(commands) <= {f"make {target}" for target in targets}
