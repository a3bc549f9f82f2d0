"""The sentences of the reference and of the guides' failure tables that differ from those of an earlier commit.

Programs rely on these sentences, and no test notices when one changes together with the behaviour. A sentence is
compared under its subject: its heading, and in a table also the first cell of its row. Line breaks, the targets of
links, code blocks, and the order of sentences do not count.
"""

import re
import subprocess
from collections.abc import Iterator, Mapping
from itertools import groupby
from pathlib import Path
from typing import NamedTuple

REFERENCE = "docs/reference/"
GUIDES = "docs/guides/"
NO_PROMISES = (f"{REFERENCE}performance.md", f"{REFERENCE}releases.md")  # measurements, and older programs
# A table of a guide is about failures if its heading or one of its column titles has such a word.
FAILURE_WORD = re.compile(
    r"\b(fail\w*|errors?|faults?|outages?|refus\w+|events?|situation|symptom|finding|cause|remedy|result|happens"
    r"|guarantees?|timeouts?|exit code|recovery|loss|down|incomplete|full disk|backpressure)\b",
    re.IGNORECASE,
)
CODE_OR_COMMENT = re.compile(r"^ *```.*?^ *```|<!--.*?-->", re.MULTILINE | re.DOTALL)
LINK = re.compile(r"\[([^\]]*)\]\([^)]*\)")
HEADING = re.compile(r"^#+ (.*)$", re.MULTILINE)
PARAGRAPH_END = re.compile(r"\n\s*\n|^ *(?:[-*]|\d+\.) ", re.MULTILINE)
SENTENCE_END = re.compile(r"(?<=[.?!]) (?=[A-Z`\"*(])")
CELL_END = re.compile(r"(?<!\\)\|")

Pages = Mapping[str, str]  # the text of each path


class Sentence(NamedTuple):
    subject: str
    text: str


def pages_at(root: Path, commit: str) -> Pages:
    """Return the pages of a commit. Raises CalledProcessError if git lacks it."""

    def git(*words: str) -> str:
        return subprocess.run(["git", *words], cwd=root, capture_output=True, check=True).stdout.decode()

    paths = git("ls-tree", "-r", "--name-only", commit, REFERENCE, GUIDES).splitlines()
    return {path: git("show", f"{commit}:{path}") for path in paths if path.endswith(".md")}


def pages_in(root: Path) -> Pages:
    paths = [path for folder in (REFERENCE, GUIDES) for path in (root / folder).rglob("*.md")]
    return {path.relative_to(root).as_posix(): path.read_text(encoding="utf-8") for path in paths}


def report(old: Pages, new: Pages) -> Iterator[str]:
    """Yield a line for each subject that has changed, and then its old (-) and new (+) sentences."""
    for path in sorted({*old, *new} - {*NO_PROMISES}):
        before = _by_subject(path, old.get(path, ""))
        after = _by_subject(path, new.get(path, ""))
        for subject in after | before:
            were = before.get(subject, [])
            are = after.get(subject, [])
            removed = [f"  - {text}" for text in were if text not in are]
            added = [f"  + {text}" for text in are if text not in were]
            if removed or added:
                yield from (f"{path}: {subject}", *removed, *added)


def _by_subject(path: str, page: str) -> dict[str, list[str]]:
    subjects: dict[str, list[str]] = {}
    for subject, text in _sentences(page, is_reference=path.startswith(REFERENCE)):
        subjects.setdefault(subject, []).append(text)
    return subjects


def _sentences(page: str, *, is_reference: bool) -> Iterator[Sentence]:
    plain = LINK.sub(r"\1", CODE_OR_COMMENT.sub("", page))
    parts = ["", *HEADING.split(plain)]
    for heading, section in zip(parts[::2], parts[1::2], strict=True):
        for is_table, block in groupby(section.splitlines(), key=lambda line: line.lstrip().startswith("|")):
            lines = list(block)
            if is_table and (is_reference or FAILURE_WORD.search(f"{heading} {lines[0]}")):
                yield from _table_sentences(heading, lines)
            elif is_reference:
                paragraphs = PARAGRAPH_END.split("\n".join(lines))
                yield from (Sentence(heading, text) for paragraph in paragraphs for text in _split(paragraph))


def _table_sentences(heading: str, lines: list[str]) -> Iterator[Sentence]:
    """Yield the sentences of each cell after the first. With several such cells, they begin with the column title."""
    titles = _cells(lines[0])[1:]
    labels = [f"{title}: " for title in titles] if len(titles) > 1 else [""]
    for first, *others in map(_cells, lines[2:]):
        for label, cell in zip(labels, others, strict=False):
            yield from (Sentence(f"{heading}: {first}", label + text) for text in _split(cell))


def _cells(row: str) -> list[str]:
    return [cell.strip() for cell in CELL_END.split(row.strip().removesuffix("|"))[1:]]


def _split(paragraph: str) -> list[str]:
    return [text for text in SENTENCE_END.split(" ".join(paragraph.split())) if text]
