"""The ``ResultStore`` of ``semantics="exactly_once"``, for the messages that a handler publishes and returns."""

import inspect
from annotationlib import Format
from collections.abc import Callable, Coroutine
from typing import Any

from corgi.client.consume.delivered import Delivered
from corgi.client.consume.handlers.attempt import Attempt
from corgi.client.consume.handlers.calls import HandlerCalls
from corgi.client.consume.handlers.outcomes import Outcomes
from corgi.client.consume.handlers.placement import Placement
from corgi.client.consume.handlers.results import Results, is_invalid_result, placed


class ExactlyOnce:
    """With ``retry_missing_outputs``, a result for an unknown topic fails its attempt instead of the run."""

    def __init__(self, outcomes: Outcomes, calls: HandlerCalls, *, retry_missing_outputs: bool) -> None:
        self._outcomes = outcomes
        self._calls = calls
        self._placement = Placement(outcomes.shell.core.routing)
        self._passes_results = callable(calls.handler) and _takes_results(calls.handler)
        self._retry_missing_outputs = retry_missing_outputs

    async def call(self, attempt: Attempt, copy: Delivered[Any]) -> tuple[Results, object]:
        results = Results()
        more = (results,) if self._passes_results else ()
        return results, await self._calls.call(attempt, copy, *more)

    def store(self, message: Delivered[Any], produced: tuple[Results, object]) -> Coroutine[Any, Any, None] | None:
        results, returned = produced
        try:
            results.add(returned)  # a generator runs the application's code
        except BaseException as error:  # noqa: BLE001 - whatever the application raises
            self._outcomes.refuse(message, self._outcomes.handler_error(error))
            return None
        return self._commit(message, results)

    async def close(self) -> None:
        """Do nothing: the source stores the last commits."""

    async def _commit(self, message: Delivered[Any], results: Results) -> None:
        try:
            records = await placed(self._outcomes.shell, self._placement, results, message)
        except Exception as error:
            if not is_invalid_result(error, retry_missing_outputs=self._retry_missing_outputs):
                raise
            self._outcomes.refuse(message, error)
        else:
            await self._outcomes.source.commit(message, records)


def _takes_results(handler: Callable[..., Any]) -> bool:
    """Return whether the handler has a second required parameter, for ``tx``."""
    try:
        parameters = inspect.signature(handler, annotation_format=Format.FORWARDREF).parameters.values()
    except TypeError, ValueError:
        return False
    kinds = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)
    return len([one for one in parameters if one.kind in kinds and one.default is one.empty]) >= 2
