"""The types of the values of steps, as their functions' annotations declare them."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from functools import lru_cache, partial
from types import SimpleNamespace
from typing import Any, get_type_hints

from corgi.base.errors import CorgiError
from corgi.client.flows.replay.errors import StepError
from corgi.client.value_types import ValueType

INFERRED: Any = object()


def type_of_step(name: str, work: Callable[..., Any], returns: Any) -> ValueType:
    """Return the type of a step's value. A later attempt has only the stored bytes, so it cannot be inferred."""
    if returns is not INFERRED:
        return value_type(returns)
    while isinstance(work, partial):
        work = work.func
    function = inspect.unwrap(getattr(work, "__func__", work))
    annotation = getattr(function, "__annotations__", {}).get("return", INFERRED)
    try:
        if annotation is not INFERRED:
            return value_type(_evaluated(annotation, function.__module__))
    except NameError:
        pass
    hint = "annotate the result of its function with a type of that module, or pass returns=TYPE"
    raise StepError("invalid-step", f"the type of the step {name!r} is unknown", hint=hint)


@lru_cache(maxsize=1024)
def _evaluated(annotation: Any, module: str) -> Any:
    """Resolve the names in one annotation. Those of the function's parameters need not exist."""
    holder = SimpleNamespace(__annotations__={"return": annotation})
    return get_type_hints(holder, vars(sys.modules[module]) if module in sys.modules else {}, include_extras=True)[
        "return"
    ]


@lru_cache(maxsize=1024)
def value_type(annotation: Any) -> ValueType:
    try:
        return ValueType(type(None) if annotation is None else annotation, "the value of a step")
    except CorgiError as error:
        raise StepError.of(error) from None
