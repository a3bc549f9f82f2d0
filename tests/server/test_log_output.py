"""Log output whose reader stops reading."""

import logging
import os
from collections.abc import Iterator

import pytest

from corgi.client.log_format import TextFormatter
from corgi.server import log_output
from corgi.server.log_output import BackgroundHandler
from waiting import eventually_sync

LINES = 3000


@pytest.fixture(params=["blocking", "non-blocking"])
def piped(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[BackgroundHandler, int]]:
    monkeypatch.setattr(log_output, "WAITING_BYTES_MAX", 20_000)
    monkeypatch.setattr(log_output, "BLOCKED_S", 0.01)
    monkeypatch.setattr(log_output, "FLUSH_S", 0.01)
    reader, writer = os.pipe()
    os.set_blocking(writer, request.param == "blocking")
    handler = BackgroundHandler(writer)
    handler.setFormatter(TextFormatter())
    yield handler, reader
    os.close(reader)
    eventually_sync(lambda: not handler.gauges()["output_waiting_bytes"])
    handler.close()
    os.close(writer)


def log(handler: BackgroundHandler, text: str) -> None:
    handler.handle(logging.makeLogRecord({"name": "corgi.test", "msg": text, "levelname": "INFO"}))


def test_stopped_reader_costs_lines_and_blocks_nobody(piped: tuple[BackgroundHandler, int]) -> None:
    handler, reader = piped
    log(handler, "x" * 200_000)  # more than a pipe holds
    eventually_sync(lambda: handler.gauges()["output_blocked"])
    for number in range(LINES):
        log(handler, f"line-{number}")
    handler.flush()
    dropped = handler.gauges()["output_lines_dropped"]
    assert 0 < dropped < LINES
    output = b""
    while b"had stopped" not in output:
        output += os.read(reader, 1 << 16)
    *kept, notice = output.decode().splitlines()[1:]
    assert [line.split("=")[-1] for line in kept] == [f"line-{number}" for number in range(LINES - dropped)]
    assert f"lines={dropped}" in notice
    eventually_sync(lambda: not handler.gauges()["output_blocked"])


def test_text_that_is_not_unicode_is_escaped(piped: tuple[BackgroundHandler, int]) -> None:
    handler, reader = piped
    handler.setFormatter(logging.Formatter())
    log(handler, "caf\udce9")
    assert os.read(reader, 100) == b"caf\\udce9\n"


def test_traceback_cannot_control_the_terminal() -> None:
    error = ValueError("no customer is called \x1b]0;title\x07\r\x9b2J")
    record = logging.makeLogRecord({"name": "corgi.test", "msg": "failed", "exc_info": (ValueError, error, None)})
    record.levelname = "ERROR"
    assert TextFormatter().format(record).endswith("\nValueError: no customer is called \\x1b]0;title\\x07\\x0d\\x9b2J")
