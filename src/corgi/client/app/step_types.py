"""The types of the values of steps, as their functions' annotations declare them."""

import annotationlib
import ast
import inspect
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache, partial, reduce
from operator import or_
from types import FunctionType, SimpleNamespace, UnionType
from typing import Any, Self, get_args, get_origin, get_type_hints
from weakref import WeakKeyDictionary

from corgi.base.errors import CorgiError
from corgi.client.flows.replay.errors import StepError
from corgi.client.value_types import ResultType, ValueType

INFERRED = sentinel("INFERRED")
_of_functions: WeakKeyDictionary[object, ValueType] = WeakKeyDictionary()  # every replay asks for each step's


def type_of_step(name: str, work: Callable[..., Any], returns: Any) -> ValueType:
    """Return the type of a step's value. A later attempt has only the stored bytes, so it cannot be inferred."""
    if returns is not INFERRED:
        return value_type(returns)
    if type(work) is not FunctionType:
        return _annotated_type(name, work)
    if (type_ := _of_functions.get(work)) is None:
        type_ = _of_functions[work] = _annotated_type(name, work)
    return type_


def _annotated_type(name: str, work: Callable[..., Any]) -> ValueType:
    while isinstance(work, partial):
        work = work.func
    function = inspect.unwrap(getattr(work, "__func__", work))
    bound = getattr(work, "__self__", None)
    owner = bound if bound is None or isinstance(bound, type) else type(bound)
    text = f"the type of the step {name!r} is unknown"
    try:
        if (annotation := _result_annotation(function)) is not INFERRED:
            return value_type(_cached(_evaluated, annotation, function.__module__, owner))
    except (NameError, ImportError, AttributeError) as error:
        text = f"{text}: {error}"
    hint = "annotate the result of its function with a type of that module, or pass returns=TYPE"
    raise StepError("invalid-step", text, hint=hint)


def value_type(annotation: Any) -> ValueType:
    """Return the type of a step's value or of a sent one. Raises StepError."""
    declared: ValueType = _cached(_value_type, annotation)
    return declared


def _cached(function: Any, *arguments: object) -> Any:
    """Call a function through its cache, unless the metadata of an ``Annotated`` cannot be hashed."""
    try:
        hash(arguments)
    except TypeError:
        return function.__wrapped__(*arguments)
    return function(*arguments)


def _result_annotation(function: Callable[..., Any]) -> Any:
    """The types of the function's parameters need not exist."""
    try:
        annotations = getattr(function, "__annotations__", {})
    except NameError:
        annotations = annotationlib.get_annotations(function, format=annotationlib.Format.FORWARDREF)
    return annotations.get("return", INFERRED)


@lru_cache(maxsize=1024)
def _evaluated(annotation: Any, module: str, owner: type | None) -> Any:
    """Resolve the names in one annotation. ``owner`` is the class that ``Self`` stands for."""
    holder = SimpleNamespace(__annotations__={"return": annotation})
    names = dict(vars(sys.modules[module])) if module in sys.modules else {}
    while True:
        try:
            return _with_owner(get_type_hints(holder, names, {}, include_extras=True)["return"], owner)
        except NameError as error:
            if error.name in names or not _import_for_annotation(error.name, module, names):
                raise


def _import_for_annotation(name: str | None, module: str, names: dict[str, Any]) -> bool:
    """Add to ``names`` what the module imports under this name only for type checkers. Return whether it does.

    The module is complete by now, so the import cannot be circular.
    """
    with suppress(KeyError, OSError, TypeError):  # its source is not available
        blocks = [one for one in ast.parse(inspect.getsource(sys.modules[module])).body if isinstance(one, ast.If)]
        for statement in [one for block in blocks if "TYPE_CHECKING" in ast.unparse(block.test) for one in block.body]:
            if isinstance(statement, ast.Import | ast.ImportFrom):
                statement.names = [one for one in statement.names if (one.asname or one.name.split(".")[0]) == name]
                if statement.names:
                    exec(ast.unparse(statement), names)  # noqa: S102 - the application's own import
    return name in names


def _with_owner(annotation: Any, owner: type | None) -> Any:
    """Replace each ``Self`` in an annotation."""
    if annotation is Self:
        if owner is None:
            raise NameError("Self has no meaning, because the function is not a bound method", name="Self")
        return owner
    arguments = get_args(annotation)
    replaced = tuple([_with_owner(one, owner) for one in arguments])
    if all(new is old for new, old in zip(replaced, arguments, strict=True)):
        return annotation
    origin = get_origin(annotation)
    return reduce(or_, replaced) if origin is UnionType else origin[replaced]


@lru_cache(maxsize=1024)
def _value_type(annotation: Any) -> ValueType:
    try:
        return ResultType(type(None) if annotation is None else annotation, "the value of a step")
    except CorgiError as error:
        raise StepError.of(error) from None
