"""The tracebacks of failed handlers, in the log and in dead letters."""

import asyncio
import logging
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

import corgi
from corgi.base.jobs import dead_letters
from corgi.base.jobs.dead_letters import TRACEBACK_BYTES_MAX, Origin, bounded_traceback
from corgi.base.topics import part_names
from corgi.client.consume.retry_policy import reason_text
from corgi.client.consume.tracebacks import traceback_in
from waiting import eventually

pytestmark = pytest.mark.long


SECRET = "hunter2"


def look_up_customer(password: str = SECRET) -> None:
    raise KeyError("id")


def raised(function: Any, *arguments: object) -> BaseException:
    try:
        function(*arguments)
    except Exception as error:  # noqa: BLE001
        return error
    raise AssertionError


async def letters_of(mq: corgi.Corgi, topic: str, count: int = 1) -> list[corgi.DeadLetter]:
    async def enough() -> list[corgi.DeadLetter]:
        if part_names.dead_topic(topic, "g") not in {one.name for one in await mq.topics.list()}:
            return []
        found = [letter async for letter in mq.dead_letters(topic, group="g").unresolved()]
        return found if len(found) == count else []

    return await eventually(enough)


async def run_until_dead(mq: corgi.Corgi, topic: str, handler: Any, count: int = 1, **options: Any) -> Any:
    stop = asyncio.Event()
    running = asyncio.create_task(mq.run(handler, topic, group="g", start="earliest", stop=stop, **options))
    letters = await letters_of(mq, topic, count)
    stop.set()
    await running
    return letters


@pytest.mark.parametrize(
    ("queues", "options"),
    [(True, {}), (False, {}), (False, {"order": "none"}), (True, {"semantics": "exactly_once"})],
    ids=["queues", "plain", "retry-topic", "exactly-once"],
)
async def test_an_exception_is_logged_and_kept(mq, name, queues, options, caplog) -> None:
    caplog.set_level(logging.INFO, "corgi.client")
    await mq.topics.create(name, queues=queues)
    await mq.publish(name, b"{}", key="ada")

    [letter] = await run_until_dead(mq, name, lambda _: look_up_customer(), attempts=3, **options)

    assert letter.error == "KeyError: 'id'"
    assert letter.traceback.startswith(f'Traceback (most recent call last):\n  File "{__file__}"')
    assert "in look_up_customer" in letter.traceback
    assert letter.traceback.endswith("KeyError: 'id'")
    assert SECRET not in letter.traceback
    assert [record.levelname for record in caplog.records if record.exc_info] == ["ERROR", "INFO", "ERROR"]
    [trace] = await mq.trace(name, at=(0, 0))
    assert not [event for event in trace.events if "traceback" in event.text.lower()]


async def test_a_failure_outside_the_application_has_no_traceback(mq, name) -> None:
    await mq.topics.create(name, queues=True)
    await mq.publish(name, b"{}", key="ada")
    [letter] = await run_until_dead(mq, name, lambda _: asyncio.Event().wait(), attempts=1, handler_timeout="1s")
    assert ("handler" in letter.error, letter.traceback) == (True, "")


async def test_at_most_once_logs_the_exception(mq, name, caplog) -> None:
    await mq.topics.create(name, queues=True)
    await mq.publish(name, b"{}", key="ada")
    stop = asyncio.Event()
    await mq.run(lambda _: (stop.set(), look_up_customer()), name, group="g", semantics="at_most_once", stop=stop)
    assert "in look_up_customer" in caplog.text


async def test_a_replay_drops_the_traceback_and_a_rejection_has_none(mq, name, caplog) -> None:
    await mq.topics.create(name, queues=True)
    await mq.publish(name, b"{}", key="ada", headers={"tenant": b"7"})
    await run_until_dead(mq, name, lambda _: look_up_customer(), attempts=1)
    await mq.dead_letters(name, group="g").replay()
    caplog.clear()
    seen = []

    def reject(message: corgi.Delivered[bytes]) -> None:
        seen.append([header for header, _ in message.headers])
        message.reject("no VAT number")

    [letter] = await run_until_dead(mq, name, reject)
    assert (seen, letter.traceback) == ([["tenant"]], "")
    assert not [record for record in caplog.records if record.exc_info]


@pytest.mark.parametrize("way", ["reject", "retry", "record_failure"])
async def test_a_receiver_keeps_the_traceback_of_its_reason(mq, name, way) -> None:
    await mq.topics.create(name, queues=True)
    await mq.publish(name, b"{}", key="ada")
    options = {"dead_letter": True} if way == "record_failure" else {}
    async with mq.receiver(name, group="g", attempts=1) as receiver:
        [message] = await receiver.receive()
        await getattr(message, way)(reason=raised(look_up_customer), **options)
    [letter] = await letters_of(mq, name)
    assert (letter.error, "in look_up_customer" in letter.traceback) == ("KeyError: 'id'", True)


def fail_at_length(causes: int) -> None:
    try:
        look_up_customer() if not causes else fail_at_length(causes - 1)
    except Exception as error:
        raise ValueError(f"cause {causes} " + "\N{DOG}" * 5_000) from error


async def test_many_letters_with_the_longest_tracebacks_are_stored(mq, name) -> None:
    await mq.topics.create(name, queues=True, keyless=True, partitions=1)
    await mq.publish_many(name, [b"job"] * 200)
    leased: list[corgi.Leased] = []
    while len(leased) < 200:
        leased += await mq.leases.receive(name, group="g", limit=100, lease="1h", wait="1s")
    error = raised(fail_at_length, 9)
    errors = await mq.leases.settle(name, [corgi.Verdict(one.receipt, "reject", reason=error) for one in leased])
    assert errors == [None] * 200
    [traceback] = {letter.traceback for letter in await letters_of(mq, name, 200)}
    assert TRACEBACK_BYTES_MAX - 8 <= len(traceback.encode()) <= TRACEBACK_BYTES_MAX
    assert "in look_up_customer" in traceback
    assert "ValueError: cause 9" in traceback


def test_an_exception_that_cannot_be_formatted_still_has_a_reason() -> None:
    class BrokenError(Exception):
        def __str__(self) -> str:
            raise RuntimeError

        def __getattr__(self, name: str) -> object:
            raise RuntimeError

    def fail() -> None:
        raise BrokenError

    reason = reason_text(raised(fail))
    assert reason == "BrokenError: <str() failed>"
    assert traceback_in(reason_text(KeyError("never raised"))) == ""


@given(st.text(st.characters(), max_size=20), st.integers(0, 3_000))
def test_a_bounded_traceback_is_valid_text(text: str, copies: int) -> None:
    bounded = bounded_traceback(text * copies)
    assert len(bounded.encode()) <= TRACEBACK_BYTES_MAX
    assert bounded_traceback(bounded) == bounded


def test_a_letter_bounds_its_parts_and_replaces_an_earlier_traceback() -> None:
    origin = Origin("orders", 0, 0)
    first = dead_letters.letter((None, b"v", [], 0), origin, 1, "e" * 5_000, traceback="t" * 50_000)
    sizes = {name: len(value or b"") for name, value in first[2]}
    assert (sizes["corgi-error"], sizes["corgi-traceback"]) == (1_000, TRACEBACK_BYTES_MAX)
    second = dead_letters.letter(first, origin, 1, "a b")
    assert (dict(second[2])["corgi-error"], "corgi-traceback" in dict(second[2])) == (b"a b", False)
