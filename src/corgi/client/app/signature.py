"""The argument and the result of a function, as its annotations declare them."""

import inspect
from annotationlib import Format
from collections.abc import Callable, Mapping
from types import FrameType
from typing import Any, get_args, get_type_hints

from corgi.base.errors import CorgiError
from corgi.base.jobs.declarations import ARGUMENT_TYPE
from corgi.base.records import Header
from corgi.client.app.argument_type import NO_ARGUMENT, ArgumentType, ReturnedType
from corgi.client.app.context import Context
from corgi.client.arguments import Headers
from corgi.client.messages import Message
from corgi.client.value_types import ResultType, ValueType
from corgi.client.values.supplements import value_of, with_supplement

_HINT = "compare the value with the function's annotations"
_POSITIONAL = (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD)


def scope_of(function: Callable[..., Any], caller: FrameType) -> Mapping[str, Any]:
    """Return the local names that a function's annotations may use. An unrelated caller's would shadow its own."""
    is_nested = "." in getattr(function, "__qualname__", "")
    is_same_module = getattr(inspect.unwrap(function), "__globals__", None) is caller.f_globals
    return caller.f_locals if is_nested and is_same_module else {}


class Signature:
    """A function's parameters: at most one argument, and then optionally the job's context.

    Attributes:
        argument: The type of the argument, or None if there is none.
        type: That type as other deploys see it.
        result_type: The type of the result, likewise.
        default: The argument's default value, as a tuple with no or one item.
        context_name: The name of the parameter that takes the context, or "".
    """

    def __init__(self, function: Callable[..., Any], name: str, scope: Mapping[str, Any]) -> None:
        """``scope`` has the local names around the function. Raises "invalid-argument" or "codec"."""
        self._name = name
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise CorgiError("invalid-argument", f"{name} is a generator", hint="return a value instead of yielding it")
        self._signature = inspect.signature(function, annotation_format=Format.FORWARDREF)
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
        self.type = ArgumentType(hints[arguments[0].name] if arguments else NO_ARGUMENT, name)
        self.default = tuple([one.default for one in arguments if one.default is not one.empty])
        self.result = ResultType(hints["return"], f"the result of {name}")
        self.result_type = ReturnedType(hints["return"], name, self.result)

    def encode(self, arguments: tuple[object, ...]) -> bytes | None:
        """Return the value of a job with these arguments, or None without one. Raises "invalid-argument" or "codec"."""
        arguments = arguments or self.default
        expected = int(self.argument is not None)
        if len(arguments) != expected:
            text = f"{self._name} takes {'one' if expected else 'no'} argument, but got {len(arguments)}"
            raise CorgiError("invalid-argument", text, hint="pass the argument by position, and options by keyword")
        value = None if self.argument is None else self.argument.encode(arguments[0])
        return self.type.with_classes(value) if value and self.type.classes else value

    def headers(self, value: bytes | None, given: Headers | None = None) -> tuple[Header, ...]:
        """Return the headers of a job with this value. The given ones may come from a job of another type."""
        kept = [header for header in with_supplement(value, given) if header[0] != ARGUMENT_TYPE]
        return (*kept, (ARGUMENT_TYPE, self.type.hash))

    def decode(self, job: Message[bytes], context: Context) -> tuple[object, ...]:
        """Return the arguments for a stored job. Raises "codec"."""
        arguments = () if self.argument is None else (self._argument_of(self.argument, job),)
        return (*arguments, context) if self.context_name else arguments

    def argument_in(self, job: Message[bytes]) -> object:
        """Return a stored job's argument, or None if the function has none. Raises "codec"."""
        return None if self.argument is None else self._argument_of(self.argument, job)

    def loss(self, job: Message[bytes]) -> str:
        """Describe what the function would not receive of a stored job's argument, or return ""."""
        try:
            argument = self.argument_in(job)
            value = value_of(job.value, job.headers)
            return self.type.loss(value, job.header(ARGUMENT_TYPE) or b"", argument) if value else ""
        except CorgiError as error:
            return error.message

    def completed(self, arguments: tuple[object, ...], keywords: Mapping[str, object]) -> tuple[object, ...]:
        """Return the arguments of a direct call, with a context of its own unless it has passed one."""
        bound = self._signature.bind_partial(*arguments, **keywords)
        if self.context_name:
            bound.arguments.setdefault(self.context_name, Context())
        bound.apply_defaults()
        return bound.args

    def _argument_of(self, declared: ValueType, job: Message[bytes]) -> object:
        """A job without a value gets the default, because the function may have gained its argument in a deploy."""
        value, sent_type = value_of(job.value, job.headers), job.header(ARGUMENT_TYPE)
        if value is not None and sent_type and sent_type != self.type.hash:
            if other := self.type.converted(value, sent_type):
                return other[0]
            if value:
                return self.type.as_submitted(declared.decode(value), value)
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
