"""The limits of the arguments of every job control: a bad one is an error with a code, and changes nothing."""

import asyncio
from datetime import timedelta

import pytest
from steering_support import G, kinds_of, offsets_in, topic_with

import corgi

pytestmark = pytest.mark.long


ZEROS = (0, 0.0, "0s", timedelta(0))
NUMBERS = (-1, 10**400, float("nan"), float("inf"), True)
OTHERS = (None, "", "\ud800", "x" * 100_000, b"x", [], object())
NOT_DELAYS = (*NUMBERS, *OTHERS[1:], "31d", "-1s", "9" * 400 + "s", timedelta.max, timedelta(seconds=-1))


@pytest.mark.parametrize("zero", ZEROS)
async def test_postponing_by_zero_uses_no_attempt(mq, name, zero):
    await topic_with(mq, name, ("a", b"job"))
    attempts = []
    stop = asyncio.Event()

    async def handle(job):
        attempts.append(job.attempt)
        if len(attempts) < 3:
            job.postpone(zero)
        else:
            stop.set()

    await mq.run(handle, name, stop=stop, **G)
    assert attempts == [1, 1, 1]
    assert await kinds_of(mq, name, 0) == ["postponed", "postponed", "done"]


@pytest.mark.parametrize("zero", ZEROS)
async def test_retry_after_zero_skips_the_backoff(mq, name, zero):
    await topic_with(mq, name, ("a", b"job"))
    async with mq.receiver(name, backoff="1h", **G) as receiver:
        [job] = await receiver.receive()
        await job.retry(zero)
        [job] = await receiver.receive(timeout="5s")
        await job.release()
    [leased] = await mq.leases.receive(name, wait="5s", **G)
    assert await mq.leases.settle(name, [corgi.Verdict(leased.receipt, "retry", zero)]) == [None]
    [leased] = await mq.leases.receive(name, wait="5s", **G)
    assert leased.attempt == 3
    await mq.leases.extend(name, leased.receipt, zero)


async def test_invalid_delay_leaves_the_job_unsettled(mq, name):
    await topic_with(mq, name, ("a", b"job"))
    async with mq.queue(name, "a", **G) as reader:
        job = await anext(reader)
        for control in (job.postpone, job.retry):
            for delay in NOT_DELAYS:
                with pytest.raises(corgi.CorgiError) as raised:
                    control(delay)
                assert raised.value.code == "invalid-argument"
                assert len(raised.value.message) < 500
        job.postpone("30d")


def controls(mq, topic):
    """Return each control with valid arguments, and the values that an argument may have among the tested ones."""
    job = {"id": f"{topic}/0@0", **G}
    queues = {"topic": topic, **G}
    keys = {"key": ("", b"x", None, "\ud800")}
    any_key = {"key": (*keys["key"], "x" * 100_000)}
    optional = {"state": (None,), "after": (None,)}
    limits = dict.fromkeys(("concurrency", "rate", "key_concurrency", "key_rate"), None)
    return [
        (mq.jobs.cancel, job, {}),
        (mq.jobs.run_now, job, {}),
        (mq.jobs.run_all_now, {**queues, "state": None}, {"state": (None,)}),
        (mq.jobs.list, {**queues, "state": "ready", "after": None, "limit": 1}, optional),
        (mq.jobs.list, {**queues, "state": "dead", "key": "b", "after": None}, optional | any_key),
        (mq.queues.pause, {**queues, "key": "b"}, keys),
        (mq.queues.resume, {**queues, "key": "b"}, keys),
        (mq.queues.purge, {**queues, "key": "b", "until": 1}, {**keys, "until": (0, None)}),
        (mq.queues.purge_all, queues, {}),
        (mq.queues.reopen, {**queues, "partition": 0, "offsets": [0]}, {"partition": (0,), "offsets": ([],)}),
        (mq.queues.configure, {**queues, **limits}, dict.fromkeys(limits, (None,))),
    ]


async def test_invalid_arguments_are_refused_with_a_code(mq, name):
    await topic_with(mq, name, ("a", b"job"))
    await mq.groups.create("g", name)
    wrong = []
    for control, arguments, allowed in controls(mq, name):
        for argument in arguments:
            for value in (0, *NUMBERS, *OTHERS):
                if any(type(value) is type(valid) and value == valid for valid in allowed.get(argument, ())):
                    continue
                try:
                    outcome = f"returned {await control(**{**arguments, argument: value})}"
                except corgi.CorgiError as error:
                    outcome = error.code
                except Exception as error:  # noqa: BLE001 - reported below
                    outcome = type(error).__name__
                if outcome not in ("invalid-argument", "invalid-topic-name"):
                    wrong.append(f"{control.__name__}({argument}={value!r:.20}): {outcome}")
    assert not wrong, "\n".join(wrong)
    assert await offsets_in(mq, name, "ready") == [0]
