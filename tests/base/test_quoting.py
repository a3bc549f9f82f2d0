"""Error messages repeat only the beginning of a long argument."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from corgi.base.errors import CorgiError
from corgi.base.support.quoting import QUOTED_CHARACTERS_MAX, shorten_arguments

LONG = 5_000


@pytest.mark.parametrize(
    "argument", ["x" * LONG, "a b" * LONG, "it's " * LONG, "'\"\\" * LONG, b"\0" * LONG, [1] * LONG]
)
def test_long_argument_is_cut_and_the_sentence_stays(argument):
    error = CorgiError("invalid-argument", f"the node's group {argument!r} isn't valid", hint=f"delete {argument!r}")
    assert error.message.startswith(f"the node's group {argument!r:.100}")
    assert error.message.endswith(f"...{repr(argument)[-1]} isn't valid")
    assert len(error.hint) == len("delete ") + QUOTED_CHARACTERS_MAX + 2


def test_long_word_is_cut():
    assert shorten_arguments(f"no topic {'x' * LONG} exists") == f"no topic {'x' * 197}... exists"


def test_long_sentence_between_arguments_stays():
    text = f"the node's topic 'a' {'is fine, and ' * 50} so is the client's {'b' * QUOTED_CHARACTERS_MAX!r}"
    assert shorten_arguments(text) == text


@given(st.lists(st.sampled_from(["'", '"', "\\", "[", "]", " ", "b", "x" * 150])).map("".join))
def test_shortening_never_lengthens(text):
    assert len(shorten_arguments(text)) <= len(text)


def test_error_that_is_passed_on_is_not_cut_again():
    once = shorten_arguments(f"{'x' * LONG!r} and {'y' * LONG} and {[1] * LONG}")
    assert shorten_arguments(once) == once


def test_name_in_backticks_is_cut():
    """That is how msgspec reports an unknown field of an HTTP request."""
    text = shorten_arguments(f"unknown field `{'a b ' * 500}` - at `$.messages[0]`")
    assert text == f"unknown field `{('a b ' * 500)[:197]}...` - at `$.messages[0]`"
