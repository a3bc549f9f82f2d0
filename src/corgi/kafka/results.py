"""Helpers for requests that name several resources: one response, with the results in request order."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Generic, TypeVar

from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId
from corgi.base.ports import Message
from corgi.kafka.api import AnyCall, error_of
from corgi.kafka.errors import Code, code_of
from corgi.wire.messages import TopicReply
from corgi.wire.node_messages import NodesReply

META = GroupId(0)
CONFIRM_S = 10.0
TIMEOUT_MS_MAX = 600_000
RESOURCES_MAX = 10_000  # resources in one admin request

R = TypeVar("R")


class ResultCollector(Generic[R]):
    """Collects results by index, and calls ``done`` once with all of them after ``started``."""

    __slots__ = ("_done", "_results", "_waiting")

    def __init__(self, count: int, done: Callable[[tuple[R, ...]], None]) -> None:
        self._results: list[R | None] = [None] * count
        self._waiting = count + 1
        self._done = done

    def set(self, i: int, result: R) -> None:
        assert self._results[i] is None, "one result each"
        self._results[i] = result
        self._ended()

    def started(self) -> None:
        """Signal that all operations have been started."""
        self._ended()

    def _ended(self) -> None:
        self._waiting -= 1
        if not self._waiting:
            self._done(tuple([result for result in self._results if result is not None]))


def timeout_of(timeout_ms: int) -> int:
    """Clamp a Kafka timeout to the range of native requests."""
    return min(max(timeout_ms, 1), TIMEOUT_MS_MAX)


def with_topics(call: AnyCall, then: Callable[[int], None]) -> None:
    """Call ``then`` with 0 once this node knows all topics created before the request, or with an error number."""

    def confirmed(errors: dict[GroupId, int]) -> None:
        then(errors.get(META, 0))

    call.context.services.barriers.confirm(call.session, (META,), CONFIRM_S, confirmed)


def failure_of(reply: Message) -> tuple[Code, str]:
    """Return the Kafka code and message for the reply to an administrative change; (NONE, "") on success."""
    if isinstance(reply, TopicReply | NodesReply):
        return code_of(reply.error), reply.message
    error = error_of(reply)
    if error is None:
        return Code.UNKNOWN_SERVER_ERROR, "the node sent an unexpected reply"
    return code_of(error.kind.number), error.message


def too_many(count: int) -> CorgiError | None:
    """Return an error if a request names too many resources."""
    if count <= RESOURCES_MAX:
        return None
    return CorgiError("invalid-argument", f"a request may name at most {RESOURCES_MAX} resources, not {count}")


def repeated(names: Sequence[object]) -> set[object]:
    """Return the names that occur more than once."""
    seen: set[object] = set()
    return {name for name in names if name in seen or seen.add(name)}  # type: ignore[func-returns-value]


def with_each(
    names: Sequence[str],
    ask: Callable[[str, Callable[[R], None]], None],
    refuse: Callable[[str, str], R],
    done: Callable[[tuple[R, ...]], None],
) -> None:
    """Call ``ask`` for each name, then ``done`` with all results.

    ``refuse`` makes the results if there are too many.
    """
    collector: ResultCollector[R] = ResultCollector(len(names), done)
    excess = too_many(len(names))
    for place, name in enumerate(names):
        if excess is not None:
            collector.set(place, refuse(name, excess.message))
        else:
            ask(name, partial(collector.set, place))
    collector.started()
