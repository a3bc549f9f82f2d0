"""Server logs: every event is exactly one line, whatever it contains."""

import io
import json
import logging
from collections.abc import Iterator

import pytest

from corgi.server import logs


@pytest.fixture(autouse=True)
def _handlers_back() -> Iterator[None]:
    root, level, own = logging.getLogger(), logging.getLogger().level, logs.logger.level
    handlers = list(root.handlers)
    yield
    root.handlers[:] = handlers
    root.setLevel(level)
    logs.logger.setLevel(own)


def configured(form: str, level: str = "info") -> io.StringIO:
    stream = io.StringIO()
    logs.configure(level, form, stream)
    return stream


def test_json_lines_carry_event_fields_and_both_clocks() -> None:
    stream = configured("json")
    logs.warning("peer-lost", node=2, groups=[1, 2], monotonic_s=12.5)
    line = json.loads(stream.getvalue())
    assert (line["event"], line["level"], line["node"], line["groups"]) == ("peer-lost", "warning", 2, [1, 2])
    assert line["monotonic_s"] == 12.5, "an event's own timestamp is kept"
    assert line["time"].endswith("Z")


@pytest.mark.parametrize("form", ["json", "text"])
def test_newlines_and_control_codes_are_escaped(form: str) -> None:
    stream = configured(form)
    logs.info("client-lost", reason='bad\nevent=forged "x" \x1b[2J')
    text = stream.getvalue()
    assert text.count("\n") == 1
    assert "\x1b" not in text


def test_text_is_readable() -> None:
    stream = configured("text")
    logs.info("listening", node=1, address="127.0.0.1:7450", took_s=0.25)
    assert stream.getvalue().endswith("node=1 address=127.0.0.1:7450 took_s=0.25\n")


def test_plain_log_message_becomes_an_event() -> None:
    stream = configured("json")
    logging.getLogger("corgi.net").warning("client %s: %s", "127.0.0.1", "slow")
    line = json.loads(stream.getvalue())
    assert (line["event"], line["message"]) == ("net", "client 127.0.0.1: slow")


def test_log_level_is_respected() -> None:
    stream = configured("text", "error")
    logs.warning("unheard")
    assert not stream.getvalue()
