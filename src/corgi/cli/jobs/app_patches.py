"""Which open flows need the old path of a patch, according to the records of their function's steps.

A flow that has passed a patch's place stores that only in its next attempt. So a flow without a decision may need the
old path too, however young it is: in a rolling deploy, a worker of the older code may have begun it. Only the operator
knows when the last of those stopped.
"""

import ast
import inspect
import textwrap
from collections.abc import Callable
from itertools import batched
from typing import Any, NamedTuple

from corgi.base.errors import CorgiError
from corgi.base.jobs.flows import Entry, EntryKind
from corgi.base.jobs.job_results import UNFINISHED
from corgi.base.topics.part_names import steps_name
from corgi.broker.queues.flows import records
from corgi.broker.queues.flows.records import Head
from corgi.client.app.app import App
from corgi.client.corgi import Corgi
from corgi.client.results.watch import ask_about
from corgi.wire.outcome_messages import JOBS_MAX, JobQuery

_CAN_RUN = (UNFINISHED - {"unknown"}) | {"dead"}


class Patch(NamedTuple):
    """``old`` flows take its old path, and ``undecided`` ones may. ``in_code``: the function's own source has it.

    ``undecided_since_ms`` is when the oldest undecided flow began.
    """

    topic: str
    name: str
    old: int
    undecided: int
    undecided_since_ms: int | None
    in_code: bool


class _Stored(NamedTuple):
    """``decisions`` has the PATCH entries by their keys, and ``met_ms`` when each patch was last met."""

    flows: dict[bytes, tuple[int, Head]]
    decisions: dict[bytes, Entry]
    met_ms: dict[str, int]


async def patches_of(mq: Corgi, app: App) -> list[Patch]:
    """Return the patches that the app's functions name, and the others that a flow may still need."""
    found: list[Patch] = []
    for function in [one for one in app.functions.values() if one._signature.context_name]:
        named = _names_in(function._execution.call)
        try:
            stored = await _read(mq, function.topic)
        except CorgiError as error:
            if error.code != "unknown-topic" and (named or error.code != "permission-denied"):
                raise
            stored = _Stored({}, {}, {})
        for name in sorted(named | stored.met_ms.keys()):
            old, undecided = [await _open_among(mq, function.topic, flows) for flows in _candidates(stored, name)]
            since_ms = min([stored.flows[token][1].born_ms for token in undecided], default=None)
            # The cluster also remembers the patches that the code has dropped long ago.
            if name in named or old or (since_ms is not None and since_ms <= stored.met_ms[name]):
                found.append(Patch(function.topic, name, len(old), len(undecided), since_ms, name in named))
    return found


def _names_in(function: Callable[..., Any]) -> set[str]:
    try:
        nodes = ast.walk(ast.parse(textwrap.dedent(inspect.getsource(function))))
    except OSError, SyntaxError, TypeError:  # the stored patches are still found
        return set()
    calls = [one for one in nodes if isinstance(one, ast.Call) and getattr(one.func, "attr", "") == "patched"]
    known = getattr(inspect.unwrap(function), "__globals__", {})
    arguments = [one for call in calls for one in (*call.args, *[keyword.value for keyword in call.keywords])]
    names = [known.get(one.id) if isinstance(one, ast.Name) else getattr(one, "value", None) for one in arguments]
    return {name for name in names if isinstance(name, str)}


async def _read(mq: Corgi, topic: str) -> _Stored:
    stored = _Stored({}, {}, {})
    async for message in mq.replay(steps_name(topic)):
        key = message.key or b""
        stored.flows.pop(key, None)
        stored.decisions.pop(key, None)
        if not records.is_head_key(key):
            if (entry := records.decoded(records.ENTRY, message.value)) and entry.kind == EntryKind.PATCH:
                stored.decisions[key] = entry
                stored.met_ms[entry.name] = max(entry.time_ms, stored.met_ms.get(entry.name, 0))
        elif (head := records.decoded(records.HEAD, message.value)) and head.patch:
            stored.met_ms[head.patch] = max(head.born_ms, stored.met_ms.get(head.patch, 0))
        elif head is not None and head.count > head.values:
            stored.flows[key] = message.partition, head
    return stored


def _candidates(stored: _Stored, name: str) -> tuple[list[tuple[int, JobQuery]], ...]:
    """Return the flows that have taken the old path, and those that may. Each comes after its partition."""
    is_new: dict[bytes, bool] = {}
    for key, entry in stored.decisions.items():
        token, _, number = key.partition(b"/")
        if entry.name == name and token in stored.flows and int(number) < stored.flows[token][1].count:
            is_new[token] = is_new.get(token, True) and bool(entry.number)
    old, undecided = [], []
    for token, (partition, head) in stored.flows.items():
        job = partition, JobQuery(token, head.offset)
        if is_new.get(token) is False:
            old.append(job)
        elif token not in is_new and head.offset >= 0:
            undecided.append(job)
    return old, undecided


async def _open_among(mq: Corgi, topic: str, jobs: list[tuple[int, JobQuery]]) -> list[bytes]:
    """Return the tokens of the jobs that are unfinished, or can be retried."""
    tokens: list[bytes] = []
    for partition in {partition for partition, _ in jobs}:
        for some in batched([job for at, job in jobs if at == partition], JOBS_MAX, strict=False):
            reply = await ask_about(mq._shell, topic, partition, some, 0, values=False)
            tokens += [some[report.index].token for report in reply.reports if report.state in _CAN_RUN]
    return tokens
