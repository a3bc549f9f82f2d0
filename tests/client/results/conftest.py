"""Fixtures for the tests of submitted jobs."""

import pytest

from corgi.base import levels


@pytest.fixture
def inferred_endings(monkeypatch):
    """Make the nodes store and report endings as they do below feature level 9."""
    monkeypatch.setattr(levels, "ATOMIC_ENDINGS", levels.NEWEST + 1)
    monkeypatch.setattr(levels, "RECORDED_ENDINGS", levels.NEWEST + 1)


@pytest.fixture(params=["recorded", "inferred"])
def either_level(request):
    if request.param == "inferred":
        request.getfixturevalue("inferred_endings")
