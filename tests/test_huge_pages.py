"""Only pytest's workers get another allocator."""

import os

import pytest

import huge_pages


@pytest.mark.parametrize("chosen", [{}, {"PYTHONMALLOC": "debug"}])
def test_children_of_a_worker_get_the_original_settings(
    monkeypatch: pytest.MonkeyPatch, chosen: dict[str, str]
) -> None:
    monkeypatch.setattr(os, "environ", dict(chosen))
    huge_pages.enable_for_children()
    assert chosen.items() <= os.environ.items()
    huge_pages.disable_for_children()
    assert os.environ == chosen
