"""The deprecated names of ``corgi.integration``. ``tests/stored`` compares its names with those of the releases."""

import re
from pathlib import Path

import pytest

import corgi
from corgi import _internal, integration

pytestmark = pytest.mark.long


ROOT = Path(__file__).parents[2]
DEPRECATED = integration._DEPRECATED
USE = re.compile(r"from corgi\.integration import (\([^)]*\)|.*)|\bintegration\.(\w+)")


@pytest.mark.parametrize("name", DEPRECATED)
def test_deprecated_name_works_and_warns_its_caller(name):
    with pytest.warns(DeprecationWarning, match=rf"corgi\.integration\.{name} is deprecated: \w+") as caught:
        assert getattr(integration, name) is getattr(_internal, name)
    assert [warning.filename for warning in caught] == [__file__]


def test_star_import_provides_every_name():
    names = {}
    with pytest.warns(DeprecationWarning, match="is deprecated") as caught:
        exec("from corgi.integration import *", names)  # noqa: S102
    assert names.keys() > set(dir(integration)) > DEPRECATED.keys()
    assert len(caught) == len(DEPRECATED)


def test_unknown_name_is_an_attribute_error():
    assert not hasattr(integration, "Unknown")


def test_manual_lists_the_deprecated_names():
    page = (ROOT / "docs/reference/compatibility.md").read_text(encoding="utf-8")
    assert [name for name in DEPRECATED if f"`{name}`" not in page] == []


def test_corgi_uses_no_deprecated_name():
    for folder in (Path(corgi.__file__).parent, ROOT / "benchmarks", ROOT / "examples"):
        for path in folder.rglob("*.py"):
            for imported, attribute in USE.findall(path.read_text(encoding="utf-8")):
                assert DEPRECATED.keys().isdisjoint(re.findall(r"\w+", imported or attribute)), path
