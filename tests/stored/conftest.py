"""Detailed assertion messages for the checks of the stored data."""

import pytest

pytest.register_assert_rewrite("stored.contents")
