"""The argument and the result of a function, as its annotations declare them."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from types import FrameType, UnionType
from typing import Annotated, Any, Union, get_args, get_origin, get_type_hints, is_typeddict

from corgi.base.errors import CorgiError
from corgi.client.app.context import Context
from corgi.client.codecs import Codec, codec_for

_HINT = "compare the value with the function's annotations"
_POSITIONAL = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)


class ValueType:
    """A declared type. Encoding checks a value against it, which a codec alone does not."""

    def __init__(self, annotation: Any, subject: str) -> None:
        self._subject = subject
        try:
            self._codec: Codec[Any] = codec_for(annotation, "json")
        except CorgiError as error:
            raise CorgiError("codec", f"{subject}: {error.message}") from error
        members = _members(annotation)
        self.is_raw = annotation in (str, bytes)  # not JSON, so every value has a meaning of its own
        self.is_tuple = any(tuple in (one, get_origin(one)) for one in members)
        self._classes = tuple([one if _is_class(one) else object for one in members])
        self._accepted = (*self._classes, int) if float in self._classes else self._classes

    def encode(self, value: object) -> bytes:
        """Raise "codec" unless the other side could decode the value."""
        if not isinstance(value, self._accepted):
            names = " or ".join(one.__name__ for one in self._classes)
            raise CorgiError(
                "codec", f"{self._subject} must be of type {names}, not {type(value).__name__}", hint=_HINT
            )
        try:
            encoded = self._codec.encode(value)
            self._codec.decode(encoded)
        except CorgiError as error:
            raise CorgiError("codec", f"{self._subject}: {error.message}", hint=_HINT) from error
        return encoded

    def decode(self, data: bytes) -> Any:
        try:
            return self._codec.decode(data)
        except CorgiError as error:
            raise CorgiError("codec", f"{self._subject}: {error.message}", hint=_HINT) from error


def _members(annotation: Any) -> list[Any]:
    """Return the types of a union, or else the type itself, without their ``Annotated``."""
    origin = get_origin(annotation)
    if origin is Annotated:
        return _members(get_args(annotation)[0])
    if origin in (Union, UnionType):
        return [member for one in get_args(annotation) for member in _members(one)]
    return [annotation]


def _is_class(annotation: Any) -> bool:
    return isinstance(annotation, type) and annotation is not Any and not is_typeddict(annotation)


def scope_of(function: Callable[..., Any], caller: FrameType) -> Mapping[str, Any]:
    """Return the local names that a function's annotations may use. An unrelated caller's would shadow its own."""
    is_nested = "." in getattr(function, "__qualname__", "")
    is_same_module = getattr(inspect.unwrap(function), "__globals__", None) is caller.f_globals
    return caller.f_locals if is_nested and is_same_module else {}


class Signature:
    """A function's parameters: at most one argument, and then optionally the job's context.

    Attributes:
        argument: The type of the argument, or None if there is none.
        default: The argument's default value, as a tuple with no or one item.
        context_name: The name of the parameter that takes the context, or "".
    """

    def __init__(self, function: Callable[..., Any], name: str, scope: Mapping[str, Any]) -> None:
        """``scope`` has the local names around the function. Raises "invalid-argument" or "codec"."""
        self._name = name
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise CorgiError("invalid-argument", f"{name} is a generator", hint="return a value instead of yielding it")
        self._signature = inspect.signature(function)
        hints = self._hints(function, scope)
        parameters = list(self._signature.parameters.values())
        self.context_name = ""
        if parameters and Context in (hints[parameters[-1].name], *get_args(hints[parameters[-1].name])):
            self.context_name = parameters[-1].name
        arguments = parameters[:-1] if self.context_name else parameters
        if len(arguments) > 1 or any(one.kind not in _POSITIONAL for one in parameters):
            text = f"{name} must take at most one argument, and then optionally a corgi.Context, both by position"
            raise CorgiError("invalid-argument", text, hint="put several values into a dataclass")
        self.argument = ValueType(hints[arguments[0].name], f"the argument of {name}") if arguments else None
        self.default = tuple([one.default for one in arguments if one.default is not one.empty])
        self.result = ValueType(hints["return"], f"the result of {name}")

    def encode(self, arguments: tuple[object, ...]) -> bytes | None:
        """Return the value of a job with these arguments, or None without one. Raises "invalid-argument" or "codec"."""
        arguments = arguments or self.default
        expected = int(self.argument is not None)
        if len(arguments) != expected:
            text = f"{self._name} takes {'one' if expected else 'no'} argument, but got {len(arguments)}"
            raise CorgiError("invalid-argument", text, hint="pass the argument by position, and options by keyword")
        return None if self.argument is None else self.argument.encode(arguments[0])

    def decode(self, value: bytes | None, context: Context) -> tuple[object, ...]:
        """Return the arguments for a stored job. Raises "codec"."""
        arguments = () if self.argument is None else (self._argument_of(self.argument, value),)
        return (*arguments, context) if self.context_name else arguments

    def completed(self, arguments: tuple[object, ...], keywords: Mapping[str, object]) -> tuple[object, ...]:
        """Return the arguments of a direct call, with a context of its own unless it has passed one."""
        bound = self._signature.bind_partial(*arguments, **keywords)
        if self.context_name:
            bound.arguments.setdefault(self.context_name, Context())
        bound.apply_defaults()
        return bound.args

    def _argument_of(self, declared: ValueType, value: bytes | None) -> object:
        """A job without a value gets the default, because the function may have gained its argument in a deploy."""
        if value is not None and (value or declared.is_raw):
            return declared.decode(value)
        if not self.default:
            raise CorgiError("codec", f"the argument of {self._name} is missing, and has no default", hint=_HINT)
        return self.default[0]

    def _hints(self, function: Callable[..., Any], scope: Mapping[str, Any]) -> dict[str, Any]:
        try:
            hints = get_type_hints(function, localns=dict(scope), include_extras=True)
        except (NameError, TypeError) as error:
            text = f"cannot read the annotations of {self._name}: {error}"
            raise CorgiError("invalid-argument", text, hint="define or import the type before the function") from None
        for name in [*self._signature.parameters, "return"]:
            if name not in hints:
                what = "its result" if name == "return" else f"the parameter {name!r}"
                hint = "annotate it, as in: def send(order: Order) -> None"
                raise CorgiError("invalid-argument", f"{self._name} has no annotation for {what}", hint=hint)
        return hints
