"""The mutations that test `make check` still apply: the source lines that they replace still exist."""

import ast

import pytest
from tools.mistakes import ROOT, SOURCE, Mistake, all_mistakes
from tools.model_mistakes import model_mistakes

from suites.selection import LONG_MODULE

pytestmark = pytest.mark.long


@pytest.mark.parametrize("mistake", [*all_mistakes(), *model_mistakes()], ids=str)
def test_each_mistake_applies(mistake: Mistake) -> None:
    sound = (ROOT / SOURCE / mistake.file).read_text(encoding="utf-8")
    broken = mistake.put_into(sound)
    assert ast.dump(ast.parse(broken)) != ast.dump(ast.parse(sound))
    where = ROOT / mistake.noticed_by
    assert where.exists()
    assert where.is_dir() or not LONG_MODULE.search(where.read_bytes()), (
        "`make check` does not run the test that catches this mutation"
    )


def test_missing_or_ambiguous_line_is_reported() -> None:
    mistake = Mistake("some.py", "a < b", "a <= b", "tests")
    assert mistake.put_into("if a < b:") == "if a <= b:"
    for text in ("if a > b:", "if a < b or a < b:"):
        with pytest.raises(ValueError, match=r"some\.py has . times: a < b"):
            mistake.put_into(text)
