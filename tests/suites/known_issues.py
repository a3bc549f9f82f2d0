"""The marker ``known_issue(name)``, for the test of the right behaviour where the product has an open fault.

The test is a strict expected failure: it fails once the fault is fixed, so that its marker and its row in
docs/reference/known-issues.md are removed. Only ``expect`` may fail, so a broken setup does not pass for the fault.
"""

import pytest


class KnownIssueError(AssertionError):
    """The product does not behave as it should."""


def expect(actual: object, right: object) -> None:
    """Raise the error that ``known_issue`` expects, unless the two are equal."""
    if actual != right:
        raise KnownIssueError(f"{actual!r} instead of {right!r}")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "known_issue(name): a strict expected failure (tests/suites/known_issues.py)")


def pytest_itemcollected(item: pytest.Item) -> None:
    if marker := item.get_closest_marker("known_issue"):
        item.add_marker(pytest.mark.xfail(reason=marker.args[0], raises=KnownIssueError, strict=True))
