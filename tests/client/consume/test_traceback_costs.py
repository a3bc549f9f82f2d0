"""Each distinct stack is formatted once, and the text is that of the standard library."""

import logging
import traceback

import pytest

from corgi import CorgiError
from corgi.client.consume import tracebacks
from corgi.client.consume.tracebacks import log_exception, traceback_of

logger = logging.getLogger("corgi.client")


def plain(number):
    raise ConnectionError(f"order {number}")


def branching(number):
    return 1 / (number % 2) + 1 / (number % 2 - 1)


def caused(number):
    raise ValueError(number) from raised(plain, number)


def while_handling(number):
    try:
        plain(number)
    except ConnectionError:
        branching(number)


def grouped(number):
    raise ExceptionGroup("both", [raised(caused, number), raised(while_handling, number), KeyError(number)])


def circular(number):
    first, second = raised(plain, number), raised(caused, number)
    first.__cause__, second.__cause__ = second, first
    raise first


def raised(function, number):
    try:
        function(number)
    except Exception as error:  # noqa: BLE001 - any of the above
        return error
    raise AssertionError


@pytest.mark.parametrize("function", [plain, branching, caused, while_handling, grouped, circular])
def test_text_matches_the_standard_library(function, caplog):
    for number in range(4):
        error = raised(function, number)
        expected = "".join(traceback.format_exception(error))
        log_exception(logger, logging.ERROR, error, "job %d", number)
        assert traceback_of(error) == expected.rstrip()
        assert caplog.text.endswith(f"job {number}\n{expected}")


class LookingUpError(Exception):
    def __getattr__(self, name):
        raise KeyError(name)


class UnprintableError(Exception):
    def __str__(self):
        raise ValueError


def noted():
    error = ValueError("text")
    error.add_note("a note")
    return error


@pytest.mark.parametrize(
    "make",
    [
        ValueError, lambda: KeyError("two\nlines"), lambda: OSError(2, "absent"), lambda: ValueError("two\nlines\n"),
        UnprintableError, noted, lambda: CorgiError("timeout"), lambda: SyntaxError("bad", ("file", 1, 2, "a b")),
        lambda: AttributeError("absent", name="uper", obj=""), LookingUpError,
    ],
)  # fmt: skip
def test_last_line_matches_the_standard_library(make):
    def fail(_):
        raise make()

    error = raised(fail, 0)
    assert traceback_of(error) == "".join(traceback.format_exception(error)).rstrip()


async def test_failed_attempts_format_no_frame_again(mq, name, monkeypatch, caplog):
    formatted, format_frame = [], traceback.StackSummary.format_frame_summary

    def counting(stack, frame, **options):
        formatted.append(frame.name)
        return format_frame(stack, frame, **options)

    async def handle(message):
        plain(message.offset)

    monkeypatch.setattr(tracebacks, "_stacks", {})
    monkeypatch.setattr(traceback.StackSummary, "format_frame_summary", counting)
    await mq.topics.create(name, kind="jobs")
    await mq.publish_many(name, [(None, b"")] * 20)
    await mq.run(handle, name, group="workers", attempts=1, until_idle=True)
    assert caplog.text.count("ConnectionError: order") >= 20
    assert formatted == ["handle", "plain"] * 2  # for the log, and for the dead letters


def test_formatter_that_hides_secrets_is_called(caplog, monkeypatch):
    class Hiding(logging.Formatter):
        def formatException(self, ei):  # noqa: N802 - overrides
            return super().formatException(ei).replace("order 7", "***")

    monkeypatch.setattr(logger, "handlers", [caplog.handler])
    monkeypatch.setattr(caplog.handler, "formatter", Hiding())
    log_exception(logger, logging.ERROR, raised(plain, 7), "failed")
    assert "ConnectionError: ***" in caplog.text
    assert "order 7" not in caplog.text


def test_number_of_kept_stacks_is_bounded(monkeypatch):
    monkeypatch.setattr(tracebacks, "_stacks", {})
    monkeypatch.setattr(tracebacks, "STACKS_MAX", 2)
    assert "ConnectionError" in traceback_of(raised(grouped, 1))
    assert len(tracebacks._stacks) <= 2
