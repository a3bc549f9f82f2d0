"""The declared type of an argument, a result or a step's value."""

from functools import cached_property
from numbers import Integral, Real
from types import UnionType
from typing import Annotated, Any, Union, get_args, get_origin, is_typeddict, override

import msgspec

from corgi.base.errors import CorgiError
from corgi.client.codecs import Codec, codec_for
from corgi.client.values.factories import has_factories
from corgi.client.values.supplements import Facts, facts_in, supplement_of, with_facts

_ANY_JSON = msgspec.json.Decoder(msgspec.Raw)
_HINT = "compare the value with the function's annotations"
_NUMBERS: dict[type, type] = {int: Integral, float: Real}  # also accepted, such as those of NumPy


class ValueType:
    """A declared type, whose errors name their subject."""

    def __init__(self, annotation: Any, subject: str) -> None:
        self._annotation = annotation
        self._subject = subject
        try:
            self._codec: Codec[Any] = codec_for(annotation, "json")
        except CorgiError as error:
            raise CorgiError("codec", f"{subject}: {error.message}") from error
        members = _members(annotation)
        self.is_raw = annotation in (str, bytes)  # not JSON, so every value has a meaning of its own
        self.is_tuple = any(tuple in (one, get_origin(one)) for one in members)
        self._classes = tuple([one if _is_class(one) else object for one in members])
        self._accepted = (*self._classes, *[_NUMBERS[one] for one in self._classes if one in _NUMBERS])

    @cached_property
    def has_factories(self) -> bool:
        """Whether decoding may run a default factory."""
        return has_factories(self._annotation)

    def encode(self, value: object) -> bytes:
        """Raise "codec" unless the other side would get an equal value. The encoding may have a supplement."""
        if not isinstance(value, self._accepted):
            names = " or ".join(one.__name__ for one in self._classes)
            raise CorgiError(
                "codec", f"{self._subject} must be of type {names}, not {type(value).__name__}", hint=_HINT
            )
        try:
            return self._codec.encode(value)
        except CorgiError as error:
            raise CorgiError("codec", f"{self._subject}: {error.message}", hint=error.hint) from error

    def decode(self, data: bytes) -> Any:
        try:
            return self._codec.decode(data)
        except CorgiError as error:
            raise CorgiError("codec", f"{self._subject}: {error.message}", hint=_HINT) from error


class ResultType(ValueType):
    """The type of a result or a step's value, which a deploy may widen from ``str`` or ``bytes`` to a union.

    Those two are stored raw. A supplement marks the JSON of such a union, and a raw value that looks like JSON.
    """

    def __init__(self, annotation: Any, subject: str) -> None:
        super().__init__(annotation, subject)
        raw = next((one for one in (str, bytes) if one in self._classes), None)
        self._other_format = None if raw is None else ValueType(Annotated[raw, "JSON"] if self.is_raw else raw, subject)

    @override
    def encode(self, value: object) -> bytes:
        data = super().encode(value)
        if self._other_format is None or supplement_of(data) or (self.is_raw and not _is_json(data)):
            return data
        return with_facts(data, Facts(is_raw=self.is_raw))

    @override
    def decode(self, data: bytes) -> Any:
        if self._other_format is not None and self._was_raw(data) != self.is_raw:
            return self._other_format.decode(data)
        return super().decode(data)

    def _was_raw(self, data: bytes) -> bool:
        if supplement_of(data):
            return facts_in(data).is_raw
        return self.is_raw or not _is_json(data)


def _is_json(data: bytes) -> bool:
    try:
        _ANY_JSON.decode(data)
    except msgspec.DecodeError, RecursionError:
        return False
    return True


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
