"""The syntax of filters, and matching."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from corgi.base.errors import CorgiError
from corgi.base.topics.filters import FILTER_BYTES_MAX, FILTER_LABEL, filter_of, filters_in, parse_filter


@pytest.mark.parametrize(
    ("rules", "headers", "matches"),
    [
        ({"type": "paid"}, [("type", b"paid")], True),
        ({"type": "paid"}, [("type", b"paid.late")], False),
        ({"type": "paid"}, [("Type", b"paid")], False),
        ({"type": "paid"}, [], False),
        ({"type": "paid"}, [("type", b"new"), ("type", b"paid")], True),
        ({"type": ["new", "refund.*"]}, [("type", b"refund.")], True),
        ({"type": "refund.*"}, [("type", b"refund")], False),
        ({"type": "*"}, [("type", b"")], True),
        ({"type": "*"}, [("type", None)], False),
        ({"type": ""}, [("type", b"a")], False),
        ({"type": {"exact": "5*"}}, [("type", b"5*")], True),
        ({"type": {"exact": "5*"}}, [("type", b"55")], False),
        ({"type": {"prefix": "*a"}}, [("type", b"*ab")], True),
        ({"type": "é*"}, [("type", "été".encode())], True),
        ({"type": "paid", "region": "eu"}, [("type", b"paid")], False),
        ({"type": "paid", "region": "eu"}, [("region", b"eu"), ("type", b"paid")], True),
    ],
)
def test_matching(rules, headers, matches):
    assert filter_of(rules).matches(headers) is matches


@pytest.mark.parametrize(
    ("rules", "problem"),
    [
        ("type=paid", "must map header names"),
        ({}, "must name a header"),
        ({"": "a"}, "non-empty text"),
        ({b"type": "a"}, "non-empty text"),
        ({"type": []}, "one or more values"),
        ({"type": b"paid"}, "one or more values"),
        ({"type": [7]}, "must be text"),
        ({"type": {"suffix": "a"}}, "must be text"),
        ({"type": {"exact": "a", "prefix": "b"}}, "must be text"),
        ({"type": "order.*.paid"}, "before its end"),
        ({"type": "\ud800"}, "UTF-8"),
        ({"type": "é" * 600}, f"the limit is {FILTER_BYTES_MAX}"),
        ({"type": ["a"] * 1_000_000}, f"the limit is {FILTER_BYTES_MAX}"),
    ],
)
def test_refusals(rules, problem):
    with pytest.raises(CorgiError, match=problem) as refused:
        filter_of(rules)
    assert refused.value.code == "invalid-argument"
    assert refused.value.hint


@given(st.sampled_from(["exact", "prefix"]), st.text('a*\\"é', max_size=4), st.text('a*\\"é', max_size=4))
def test_the_stored_form_means_what_was_written(kind, literal, value):
    stored = parse_filter(filter_of({"h": {kind: literal}}).text)
    assert stored.matches([("h", value.encode())]) == (
        value == literal if kind == "exact" else value.startswith(literal)
    )


def test_an_unreadable_label_is_no_filter():
    config = {FILTER_LABEL + "a": "[" * 1_000, FILTER_LABEL + "b": '{"h": "v"}', "label.other": '{"h": "v"}'}
    assert list(filters_in(config)) == ["b"]
