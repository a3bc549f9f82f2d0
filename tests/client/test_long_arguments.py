"""No error of the SDK repeats more than 200 characters of an argument."""

import asyncio
import inspect
import re

import pytest

from corgi.base.support.quoting import QUOTED_CHARACTERS_MAX

pytestmark = pytest.mark.long

LONG_TEXTS = {"word": "§" * 3_000, "words": "§§§ " * 750}
REPEATED = re.compile(rf"[§ ]{{{QUOTED_CHARACTERS_MAX + 3},}}")  # with a space on each side
USUAL = {"topic": "jobs", "name": "jobs", "group": "workers", "key": "k", "value": b"v", "cron": "0 0 * * *"}
NOT_CALLED = {"close", "join", "topic"}  # they take no text, or only keep it


async def ignore(*_):
    pass


def methods_of(mq):
    for owner in (mq, *[value for name, value in vars(mq).items() if name[0] != "_"]):
        for name, method in inspect.getmembers(owner, inspect.ismethod):
            if name[0] != "_" and name not in NOT_CALLED:
                yield method


def usual_value(parameter):
    annotation = str(parameter.annotation)
    guess = 1 if annotation == "int" else ignore if parameter.name in ("handler", "decide") else "jobs"
    return USUAL.get(parameter.name, guess)


def calls_of(method, text):
    """Yield the arguments of a call for each parameter, which gets the text."""
    named = [one for one in inspect.signature(method).parameters.values() if one.kind != one.VAR_POSITIONAL]
    required = {one.name: usual_value(one) for one in named if one.default is one.empty and one.kind != one.VAR_KEYWORD}
    for parameter in named:
        if parameter.kind == parameter.VAR_KEYWORD:
            yield {**required, text.replace(" ", "_"): 1}
            yield {**required, "group": text}
        else:
            yield {**required, parameter.name: text}


async def use(result):
    if inspect.isawaitable(result):
        await result
    elif hasattr(result, "__aiter__"):
        await anext(aiter(result))


@pytest.mark.parametrize("kind", LONG_TEXTS)
async def test_errors_quote_only_the_beginning(mq, kind):
    await mq.topics.create("jobs", queues=True, partitions=1)
    quoting = 0
    too_long = []
    for method in methods_of(mq):
        for arguments in calls_of(method, LONG_TEXTS[kind]):
            try:
                async with asyncio.timeout(0.2):
                    await use(method(**arguments))
            except Exception as error:  # noqa: BLE001 - most of these calls are wrong in several ways
                quoting += "§" in str(error) and hasattr(error, "code")
                if hasattr(error, "code") and REPEATED.search(str(error)):
                    too_long.append(f"{method.__qualname__}: {REPEATED.sub('...', str(error))}")
    assert not too_long, "\n".join(too_long)
    assert quoting > 100
