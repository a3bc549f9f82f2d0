"""Fixtures for the tests of submitted jobs."""

import pytest

from corgi.base import levels


@pytest.fixture
def inferred_endings(monkeypatch):
    """Make the nodes record no endings, as in the logs of earlier releases."""
    monkeypatch.setattr(levels, "RECORDED_ENDINGS", levels.NEWEST + 1)


@pytest.fixture(params=["recorded", "inferred"])
def either_level(request):
    if request.param == "inferred":
        request.getfixturevalue("inferred_endings")
