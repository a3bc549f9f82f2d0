"""Helpers for requests that name several resources: one response, with the results in request order."""

from collections.abc import Callable, Coroutine, Iterable, Sequence
from typing import Any

from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId
from corgi.base.ports import Message
from corgi.broker.kafka.api import AnyCall, error_of
from corgi.broker.kafka.errors import Code, code_of
from corgi.broker.service import waits
from corgi.broker.service.futures import Future, all_done
from corgi.broker.service.steps import in_steps
from corgi.wire.messages import TopicReply
from corgi.wire.node_messages import NodesReply

META = GroupId(0)
CONFIRM_S = 10.0
TIMEOUT_MS_MAX = 600_000
RESOURCES_MAX = 10_000  # resources in one admin request
RESOURCE_COST = 4  # starting the work for one counts as this many items of a step


async def results_of[T, R](
    call: AnyCall,
    resources: Iterable[T],
    compute: Callable[[T], Coroutine[Any, None, R]],
    failed: Callable[[T, CorgiError], R] | None = None,
) -> tuple[R, ...]:
    """Run ``compute`` for all resources concurrently, and return the results in order.

    ``failed`` makes the result for a CorgiError. Without it, the error is raised.
    """
    node = call.context.node
    started: list[tuple[T, Future[R]]] = []

    def start(resource: T) -> int:
        started.append((resource, node.driver.start(compute(resource))))
        return RESOURCE_COST

    await waits.stepwise(node, in_steps(resources, start))
    await waits.failure_of(all_done([future for _, future in started if not future.done]))
    results = []
    for resource, future in started:
        if failed is not None and isinstance(future.error, CorgiError):
            results.append(failed(resource, future.error))
        else:
            results.append(future.result())
    return tuple(results)


def timeout_of(timeout_ms: int) -> int:
    """Clamp a Kafka timeout to the range of native requests."""
    return min(max(timeout_ms, 1), TIMEOUT_MS_MAX)


async def confirm_topics(call: AnyCall, timeout_s: float = CONFIRM_S) -> int:
    """Return 0 once this node knows all topics created before the request, or an error number."""
    errors = await call.context.services.barriers.passed(call.session, (META,), timeout_s)
    return errors.get(META, 0)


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
