"""Queue names as topic names."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from corgi.base.errors import CorgiError
from corgi.base.topics.part_names import holds_letters
from corgi.contrib import jobs

NAMES = st.lists(
    st.sampled_from(["-", "--", ".", "dead", "retry", "2d", "@", "é", "_"]) | st.text(max_size=2), max_size=8
)


@given(NAMES.map("".join).filter(lambda name: 0 < len(name.encode()) < 50))
def test_every_queue_has_a_legal_topic_of_its_own(name: str) -> None:
    topic = jobs.queue_topic("app", name)
    assert re.fullmatch(r"[A-Za-z0-9._-]+", topic)
    assert not holds_letters(topic)
    assert jobs.queue_of(topic) == name


def test_common_names_stay_readable() -> None:
    assert [jobs.queue_topic("app", name) for name in ("high_priority", "mail-out.eu", "w1@host")] == [
        "app.high_priority",
        "app.mail-out.eu",
        "app.w1--40host",
    ]


@pytest.mark.parametrize("name", ["", None, "q" * 246, "@" * 62])
def test_an_invalid_queue_name_is_refused(name: str) -> None:
    with pytest.raises(CorgiError, match="queue name"):
        jobs.queue_topic("app", name)


@pytest.mark.parametrize("prefix", ["", "a.b", "_a", "a b", "a" * 65])
def test_an_invalid_prefix_is_refused(prefix: str) -> None:
    with pytest.raises(CorgiError, match="topic prefix"):
        jobs.check_prefix(prefix)
