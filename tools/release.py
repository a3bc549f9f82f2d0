"""Start and finish a release (RELEASING.md). It neither commits, tags nor uploads.

`start VERSION` sets the version everywhere, and opens its section in the changelog. It also closes the released feature
level.
`open-level` opens the next feature level, for the first change that needs one.
`finish` checks the changelog, runs the previous release's manual, and builds and tests both wheels. It then puts them
in dist, dates the section, and shows the manual's changed sentences.
`changed-sentences` only shows how the reference and the guides' failure tables differ from the previous release's.
`previous-manual` only runs the code blocks of the previous release's manual against this checkout.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
from datetime import UTC, date, datetime
from pathlib import Path

from tools import changed_sentences, feature_levels, previous_manual, required_actions
from tools.lock import ROOT

# Each file that states the version, with the text before the number.
VERSION_LINES = (
    ("pyproject.toml", 'version = "'),
    ("packaging/corgi-client/pyproject.toml", 'version = "'),
    ("src/corgi/__init__.py", '__version__ = "'),
    ("deploy/helm/corgi/Chart.yaml", "version: "),
    ("deploy/helm/corgi/Chart.yaml", 'appVersion: "'),
)
PROJECTS = (".", "packaging/corgi-client")
CHANGELOG = "CHANGELOG.md"
ACTIONS = "Required actions"
OPENING = ("Highlights", ACTIONS)
UNRELEASED = "unreleased"
NUMBER = r"\d+\.\d+\.\d+"
SECTION = re.compile(rf"^## (?P<version>{NUMBER}) \((?P<date>.+)\)\n(?P<text>(?:(?!## ).*\n)*)", re.MULTILINE)
SUBSECTION = re.compile(r"^### (?P<title>.+)\n(?P<text>(?:(?!### ).*\n)*)", re.MULTILINE)


class ReleaseError(Exception):
    """A reason not to continue, with its remedy."""

    def __init__(self, message: str, hint: str) -> None:
        super().__init__(f"error: {message}\nhint: {hint}")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    steps = parser.add_subparsers(dest="step", required=True)
    steps.add_parser("start").add_argument("version", help="MAJOR.MINOR.PATCH")
    today = datetime.now(UTC).date()
    steps.add_parser("finish").add_argument("--date", type=date.fromisoformat, default=today, help="default: today")
    steps.add_parser("open-level")
    steps.add_parser("previous-manual")
    steps.add_parser("changed-sentences")
    arguments = parser.parse_args()
    try:
        if arguments.step == "start":
            start(ROOT, arguments.version)
            print(f"The version is now {arguments.version}, unreleased.")
        elif arguments.step == "open-level":
            print(f"Feature level {open_level(ROOT)} is open.")
        elif arguments.step == "previous-manual":
            run_previous_manual(ROOT)
        elif arguments.step == "changed-sentences":
            print(describe_changed_sentences(ROOT))
        else:
            version = finish(ROOT, arguments.date)
            print(f"The wheels of {version} are in dist. Commit {CHANGELOG}, and tag that commit v{version}.")
    except ReleaseError as error:
        print(error, file=sys.stderr)
        return 1
    return 0


def start(root: Path, version: str) -> None:
    """Set the version everywhere. The changelog gets a new section, or its unreleased one gets this number."""
    if not re.fullmatch(NUMBER, version):
        raise ReleaseError(f"{version!r} is not a version", "write MAJOR.MINOR.PATCH, such as 1.2.0")
    changelog = _read(root, CHANGELOG)
    sections = list(SECTION.finditer(changelog))
    released = last_release(root)
    if _numbers(version) <= _numbers(released):
        raise ReleaseError(f"{version} is not above the last release, {released}", "choose a higher version")
    stated_versions(root)  # fails before any file is changed
    if _is_patch(version, released) and sections[0]["date"] == UNRELEASED and not feature_levels.is_newest_closed(root):
        raise ReleaseError(f"{version} is a patch release, but a feature level is open", "choose a new minor version")

    for name, prefix in VERSION_LINES:
        _write(root, name, _version_pattern(prefix).sub(version, _read(root, name)))
    newest = sections[0]
    if newest["date"] == UNRELEASED:
        changelog = _replace(newest, "version", version)
        feature_levels.rename_release(root, newest["version"], version)
    else:
        headings = "".join(f"### {title}\n\n" for title in OPENING)
        section = f"## {version} ({UNRELEASED})\n\n{headings}"
        changelog = changelog[: newest.start()] + section + changelog[newest.start() :]
        feature_levels.close_newest(root)
    _write(root, CHANGELOG, changelog)


def open_level(root: Path) -> int:
    """Open a feature level for the unreleased version, unless it has one. Return that level."""
    section = newest_section(root)
    version = section["version"]
    if section["date"] != UNRELEASED:
        raise ReleaseError(f"{version} was released on {section['date']}", "run 'start' with the next version")
    if _is_patch(version, last_release(root)):
        raise ReleaseError(f"{version} is a patch release, which has no level", "run 'start' with a new minor version")
    if feature_levels.is_newest_closed(root):
        feature_levels.open_next(root, version)
    return feature_levels.newest(root)


def finish(root: Path, day: date) -> str:
    """Build and test the wheels, date the changelog, and return the version. A failure leaves no wheel and no date."""
    version = common_version(root)
    section = newest_section(root)
    if section["date"] != UNRELEASED:
        raise ReleaseError(f"{version} was released on {section['date']}", "run 'start' with the next version")
    check_opening(section)
    check_actions(section)
    _check_committed(root)
    sentences = describe_changed_sentences(root)
    run_previous_manual(root)

    with tempfile.TemporaryDirectory() as scratch:
        _build_and_test(root, Path(scratch))
        shutil.copytree(scratch, root / "dist", dirs_exist_ok=True)
    _write(root, CHANGELOG, _replace(section, "date", day.isoformat()))
    print(sentences)  # last, so that the output of the tests does not bury them
    return version


def common_version(root: Path) -> str:
    """Return the version that all files and the changelog state."""
    stated = [*stated_versions(root), (CHANGELOG, newest_section(root)["version"])]
    if len({version for _, version in stated}) > 1:
        listed = ", ".join(f"{version} in {name}" for name, version in stated)
        raise ReleaseError(f"the versions differ: {listed}", "run 'start' with the right version")
    return stated[0][1]


def stated_versions(root: Path) -> list[tuple[str, str]]:
    """Return the file and the version of each of VERSION_LINES."""
    stated = []
    for name, prefix in VERSION_LINES:
        versions = _version_pattern(prefix).findall(_read(root, name))
        if len(versions) != 1:
            message = f"{name} has {len(versions)} lines with {prefix!r} and a version"
            raise ReleaseError(message, "correct the file, or VERSION_LINES in tools/release.py")
        stated.append((name, versions[0]))
    return stated


def newest_section(root: Path) -> re.Match[str]:
    return next(SECTION.finditer(_read(root, CHANGELOG)))


def last_release(root: Path) -> str:
    sections = SECTION.finditer(_read(root, CHANGELOG))
    return next(section["version"] for section in sections if section["date"] != UNRELEASED)


def check_opening(section: re.Match[str]) -> None:
    """Check that a section of the changelog opens with its highlights and required actions."""
    opening = list(SUBSECTION.finditer(section["text"]))[: len(OPENING)]
    if tuple(part["title"] for part in opening if part["text"].strip()) != OPENING:
        raise ReleaseError(
            f"the changelog of {section['version']} does not open with its highlights and required actions",
            "write '### Highlights' and then '### Required actions', with 'None.' if there are none",
        )


def check_actions(section: re.Match[str]) -> None:
    """Check that each required action says what it changes, and that each break has a step and a gain."""
    if problems := required_actions.problems(_actions_of(section)):
        subjects = ", ".join(required_actions.OPERATIONS + required_actions.BREAKS)
        raise ReleaseError(
            "\n  ".join([f"the required actions of {section['version']} cannot be released:", *problems]),
            f"begin each with '- **Changes SUBJECT:** ' and its step, using {subjects}; "
            f"end a break with '{required_actions.GAIN}' and what users gain, or else restore the old behaviour",
        )


def breaks_since(root: Path, version: str) -> list[required_actions.Break]:
    """Return the breaks that the changelog announces for the releases after ``version``."""
    sections = SECTION.finditer(_read(root, CHANGELOG))
    later = [section for section in sections if _numbers(section["version"]) > _numbers(version)]
    return [one for section in later for one in required_actions.breaks(_actions_of(section))]


def _actions_of(section: re.Match[str]) -> str:
    return "".join(part["text"] for part in SUBSECTION.finditer(section["text"]) if part["title"] == ACTIONS)


def run_previous_manual(root: Path) -> None:
    """Run the code blocks of the last release's manual, as git has it, against the installed code."""
    version = last_release(root)
    commit = _commit_of(root, version)
    announced = {code for one in breaks_since(root, version) for code in one.codes}
    broken = [f"--deselect={test}" for test, name in previous_manual.BROKEN.items() if name in announced]
    with tempfile.TemporaryDirectory() as scratch:
        try:
            previous_manual.assemble(root, commit, Path(scratch))
        except subprocess.CalledProcessError as error:
            message = f"the manual of {version} cannot be read: {error.stderr.decode().strip()}"
            raise ReleaseError(
                message, "fetch the whole history, or correct TESTS in tools/previous_manual.py"
            ) from None
        _run_tests(Path(scratch), *previous_manual.TESTS, *broken)


def describe_changed_sentences(root: Path) -> str:
    """Return the sentences of the reference and of the guides' failure tables that differ from the last release's."""
    version = last_release(root)
    try:
        released = changed_sentences.pages_at(root, _commit_of(root, version))
    except subprocess.CalledProcessError as error:
        message = f"the manual of {version} cannot be read: {error.stderr.decode().strip()}"
        raise ReleaseError(message, "fetch the whole history") from None
    lines = list(changed_sentences.report(released, changed_sentences.pages_in(root)))
    if not lines:
        return f"No sentence of the reference or of a failure table has changed since {version}."
    advice = f"Check that a program which relies on the sentences of {version} (-) still works with the new ones (+)."
    return "\n".join([*lines, "", advice])


def _commit_of(root: Path, version: str) -> str:
    commit = previous_manual.commit_of(root, version)
    if commit is None:
        hint = f"add it to RELEASES in {previous_manual.RELEASE_SOURCES}"
        raise ReleaseError(f"the commit of {version} is unknown", hint)
    return commit


def _check_committed(root: Path) -> None:
    """Refuse changed and untracked files, which would get into the wheels."""
    status = subprocess.run(["git", "status", "--short"], cwd=root, capture_output=True, text=True, check=False)
    if status.returncode or status.stdout:
        details = (status.stdout + status.stderr).rstrip()
        raise ReleaseError(f"the checkout is not that of a commit:\n{details}", "commit or remove these changes")


def _build_and_test(root: Path, wheels: Path) -> None:
    for folder in PROJECTS:
        _run_module(root / folder, "hatchling", "build", "--target", "wheel", "--directory", str(wheels))
    _run_module(root, "tools.wheels")
    _run_tests(root, "tests/test_distributions.py", "tests/installs", RELEASE_WHEELS=str(wheels))


def _run_tests(root: Path, *tests: str, **variables: str) -> None:
    """Run tests, of which none may fail or be skipped."""
    with tempfile.TemporaryDirectory() as scratch:
        report = Path(scratch) / "report.xml"
        _run_module(root, "pytest", *tests, f"--junitxml={report}", **variables)
        skipped = report.read_text(encoding="utf-8").count("<skipped ")
    if skipped:
        raise ReleaseError(f"tests were skipped: {skipped}", "install what they need, and finish again")


def _run_module(folder: Path, *arguments: str, **variables: str) -> None:
    command = [sys.executable, "-m", *arguments]
    if subprocess.run(command, cwd=folder, env=os.environ | variables, check=False).returncode:
        raise ReleaseError(f"'python -m {' '.join(arguments)}' has failed", "fix the errors above, and finish again")


def _version_pattern(prefix: str) -> re.Pattern[str]:
    return re.compile(rf"(?<=^{re.escape(prefix)}){NUMBER}", re.MULTILINE)


def _is_patch(version: str, released: str) -> bool:
    return _numbers(version)[:2] == _numbers(released)[:2]


def _numbers(version: str) -> list[int]:
    return [int(part) for part in version.split(".")]


def _replace(found: re.Match[str], group: str, text: str) -> str:
    """Return the searched text with another value for one group of a match."""
    return found.string[: found.start(group)] + text + found.string[found.end(group) :]


def _read(root: Path, name: str) -> str:
    return (root / name).read_text(encoding="utf-8")


def _write(root: Path, name: str, text: str) -> None:
    (root / name).write_text(text, encoding="utf-8")


if __name__ == "__main__":
    sys.exit(main())
