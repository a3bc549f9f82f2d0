"""Errors with the same cause share a pattern, and errors with different causes do not."""

import pytest

from corgi.client.admin.error_patterns import PATTERN_CHARACTERS_MAX, error_pattern


@pytest.mark.parametrize(
    ("error", "pattern"),
    [
        ("CardDeclined: order A-1042 for 12.50 EUR (HTTP 402)", "CardDeclined: order … for … EUR (HTTP 402)"),
        ("KeyError: 'email'", "KeyError: 'email'"),
        ("Http404: no user 6f1c2a9e-77aa-4c1e-8f00-0123456789ab", "Http404: no user …"),
        ("OSError: [Errno 111] cannot reach 10.0.0.7:5432", "OSError: [Errno 111] cannot reach …"),
        ("bounced: ann.lee@example.com\nsecond line", "bounced: …"),
        ('Traceback (most recent call last):\n  File "a.py"\nValueError: 7', "ValueError: …"),
        ("", ""),
    ],
)
def test_values_are_replaced_and_causes_are_kept(error: str, pattern: str) -> None:
    assert error_pattern(error) == pattern


def test_a_pattern_is_bounded() -> None:
    assert len(error_pattern("a." * 100_000)) <= PATTERN_CHARACTERS_MAX
