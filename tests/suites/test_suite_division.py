"""The division of the tests among the make targets, and the capabilities that `make test` passes through."""

import itertools
import re
from pathlib import Path

import pytest
from _pytest.mark.expression import Expression

from suites.selection import may_select

ROOT = Path(__file__).resolve().parents[2]
CAPABILITIES = ["backup", "celery", "kafka client", "killed leader", "readme", "simulator", "tls"]
SMOKE = re.compile(r'^@pytest\.mark\.smoke\("(.*)"\)$', re.MULTILINE)


def selection_of(target: str) -> str:
    makefile = (ROOT / "Makefile").read_text(encoding="utf-8")
    recipe = re.search(rf"^{target}:.*## .*\n((?:\t.*\n)+)", makefile, re.MULTILINE)[1]
    [selection] = set(re.findall(r'-m "(.*?)"', recipe))
    return selection


def selects(target: str, markers: set[str]) -> bool:
    return Expression.compile(selection_of(target)).evaluate(lambda name, **_: name in markers)


def test_each_capability_has_one_smoke_test() -> None:
    sources = [path.read_text(encoding="utf-8") for path in (ROOT / "tests").rglob("test_*.py")]
    assert sorted(name for source in sources for name in SMOKE.findall(source)) == CAPABILITIES


def test_each_test_belongs_to_one_target() -> None:
    slow = ("long", "extended", "integration")
    combinations = [set(names) for count in range(4) for names in itertools.combinations(slow, count)]
    for markers in (*combinations, {"smoke", "long"}):
        targets = [target for target in ("test", "long", "integration") if selects(target, markers)]
        assert len(targets) == 1, markers
    assert selects("test", {"smoke", "long"})


@pytest.mark.parametrize(
    ("source", "targets"),
    [
        (b"def test_plain(): pass", ["fast", "test"]),
        (b"@pytest.mark.long", ["fast", "test", "long"]),
        (b"@pytest.mark.integration('git')", ["fast", "test", "integration"]),
        (b"pytestmark = pytest.mark.long", ["long"]),
        (b"pytestmark = pytest.mark.long\n@pytest.mark.smoke", ["test", "long"]),
        (b"pytestmark = [pytest.mark.long, pytest.mark.extended]", ["long", "integration"]),
    ],
)
def test_targets_import_only_modules_that_may_have_their_tests(source: bytes, targets: list[str]) -> None:
    importing = [one for one in ("fast", "test", "long", "integration") if may_select(selection_of(one), source)]
    assert importing == targets
