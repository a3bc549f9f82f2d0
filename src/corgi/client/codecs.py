"""Serialisation of typed message values. Pickle is not offered, because data from a broker is untrusted."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import lru_cache, partial
from numbers import Integral, Real
from types import UnionType
from typing import Annotated, Any, Literal, cast, get_args, get_origin, override

import msgspec

from corgi.base.errors import CorgiError
from corgi.client.decoding import DECODER_LOCK
from corgi.client.values.comparison import compare, refusal_of_secret
from corgi.client.values.construction import constructing_decoder
from corgi.client.values.defaults import unreadable_defaults
from corgi.client.values.exactness import exactness_test
from corgi.client.values.parts import RefusalError, is_model, parts_of
from corgi.client.values.supplements import facts_of, restored, with_facts

Format = Literal["json", "msgpack"]
Encode = Callable[[Any], bytes]
_BOTH = (False, True)
_ERRORS = (msgspec.MsgspecError, TypeError, ValueError, RecursionError)
_HINT = "compare the value with its declared type; in place of an ORM's row, pass its primary key"
# The classes whose subclasses can be declared, each with the classes that its encoding has without a type.
_READ_AS: dict[type, type | UnionType] = {
    str: str, int: int, float: int | float, dict: dict, list: list, tuple: list, set: list, frozenset: list,
}  # fmt: skip


class Codec[V]:
    """A pair of functions that convert message values to and from bytes.

    Args:
        name: The name of the format, used in error messages.
        encode: Converts a value to bytes.
        decode: Converts bytes to a value.

    A ``TypeError``, ``ValueError``, ``RecursionError`` or msgspec error in either is raised as CorgiError "codec".
    """

    __slots__ = ("_decode", "_encode", "name")

    def __init__(self, name: str, encode: Callable[[V], bytes], decode: Callable[[bytes], V]) -> None:
        self.name = name
        self._encode = encode
        self._decode = decode

    def encode(self, value: V) -> bytes:
        try:
            return self._encode(value)
        except _ERRORS as error:
            raise CorgiError("codec", f"cannot encode the value as {self.name}: {error}") from error

    def decode(self, data: bytes) -> V:
        try:
            return self._decode(data)
        except _ERRORS as error:
            raise CorgiError("codec", f"cannot decode the value as {self.name}: {error}") from error

    def _encode_items[T](self, items: Iterable[Any], encode_item: Callable[[Any], T]) -> Iterator[T | bytes]:
        """Encode the items of ``publish_many``: values, (key, value) pairs or messages."""
        return map(encode_item, items)


def codec_for[V](type_: type[V], format_: Format) -> Codec[V]:
    """Return the codec for a type, which refuses a value that would not arrive equal. Raises "codec" for the type.

    bytes pass through and str is UTF-8. Other types use msgspec: structs, dataclasses, attrs classes, dicts, lists and
    numbers. Pydantic models, on their own or nested in those, use their own methods.
    """
    if type_ is bytes:
        return cast("Codec[V]", Codec[bytes]("bytes", _as_bytes, bytes))
    if type_ is str:
        return cast("Codec[V]", Codec[str]("text", str.encode, bytes.decode))
    if format_ not in ("json", "msgpack"):
        raise CorgiError("invalid-argument", f'format is "json" or "msgpack", not {format_!r}')
    return _TypedCodec(type_, format_)


@dataclass(frozen=True, slots=True)
class Encoded:
    """An earlier result of ``encode_sent``, which passes through it unchanged."""

    data: bytes


def encode_sent(value: Any, type_: Any = None) -> bytes:
    """Return the JSON of a value for a flow, which must arrive equal as this type or its own class. Raises "codec"."""
    if isinstance(value, Encoded):
        return value.data
    if type_ is not None:
        try:
            hash(type_)
        except TypeError:  # it is annotated with a list, for example
            return _TypedCodec[Any](type_, "json").encode(value)
        return _json_codec(type_).encode(value)
    try:
        return _codec_of_class(value.__class__).encode(value)
    except CorgiError as error:
        hint = f"{error.hint}; to declare the type of a sent value, pass the one that the flow names as type_=TYPE"
        raise CorgiError("codec", error.message, hint=hint) from error.__cause__


class _TypedCodec[V](Codec[V]):
    """An encoding that it returns or takes may have a supplement."""

    __slots__ = ("_encoders", "_is_exact", "_with_offsets")

    def __init__(self, type_: Any, format_: Format) -> None:
        named = get_args(type_)[0] if get_origin(type_) is Annotated else type_
        name = getattr(named, "__name__", str(named))
        module: Any = msgspec.json if format_ == "json" else msgspec.msgpack
        try:
            with DECODER_LOCK:
                info = msgspec.inspect.type_info(type_)
                decode = module.Decoder(type_, dec_hook=_read_custom).decode
                decode = constructing_decoder(type_, info, _read_custom, is_json=format_ == "json") or decode
            _check_supported(info)
        except (TypeError, NameError, NotImplementedError) as error:
            remedy = "; for Pydantic models, use pydantic.RootModel[A | B]" * ("one custom type" in str(error))
            raise CorgiError("codec", f"msgspec cannot handle {name}: {error}{remedy}") from error
        # A model's usual form comes first, since readers in other languages may use its computed fields.
        hooks = [partial(_write_custom, round_trip=round_trip, omits=omits) for omits in _BOTH for round_trip in _BOTH]
        self._encoders: list[Encode] = [module.Encoder(enc_hook=hook).encode for hook in hooks]
        self._is_exact = exactness_test(info)
        self._with_offsets = format_ == "msgpack"
        super().__init__(f"{name} in {'JSON' if format_ == 'json' else format_}", self._encoders[0], decode)

    @override
    def encode(self, value: V) -> bytes:
        try:
            return self._encode(value) if self._is_exact(value) else self._encode_compared(value)
        except RefusalError as refusal:
            raise CorgiError("codec", f"cannot encode the value as {self.name}: {refusal}", hint=refusal.hint) from None
        except Exception as error:  # also from the validators, serialisers and comparisons of the application
            raise CorgiError("codec", f"cannot encode the value as {self.name}: {error}", hint=_HINT) from error

    @override
    def decode(self, data: bytes) -> V:
        try:
            value = self._decode(data)
            return value if type(data) is bytes else cast("V", restored(value, data))
        except _ERRORS as error:
            raise CorgiError("codec", f"cannot decode the value as {self.name}: {error}") from error

    @override
    def _encode_items[T](self, items: Iterable[Any], encode_item: Callable[[Any], T]) -> Iterator[T | bytes]:
        """Encode exact values without further calls, which would cost as much as their encoding."""
        encode, is_exact = self._encode, self._is_exact
        for item in items:
            try:
                data = encode(item) if type(item) is not tuple and is_exact(item) else None
            except Exception:  # noqa: BLE001 - encode_item raises it as "codec"
                data = None
            yield data or encode_item(item)

    def _encode_compared(self, value: V) -> bytes:
        facts = facts_of(value, with_offsets=self._with_offsets)
        usual, *others = self._encoders
        try:
            data = usual(value)
        except _ERRORS as error:
            raise _unencodable(value, usual, error) from error
        failures: dict[bytes, Exception] = {}
        for encode in (usual, *others):
            if (data := encode(value) if failures else data) not in failures:
                try:
                    return self._compared(value, with_facts(data, facts))
                except Exception as error:  # noqa: BLE001 - a validator may raise anything for a default
                    failures[data] = error
        raise failures.popitem()[1]

    def _compared(self, value: V, data: bytes) -> bytes:
        """Return the encoding of a value, unless a reader would get another value from it."""
        compare(value, restored(self._decode(data), data))
        return data


@lru_cache(maxsize=1024)
def _json_codec(type_: Any) -> Codec[Any]:
    return _TypedCodec(type_, "json")


@lru_cache(maxsize=1024)
def _codec_of_class(cls: type) -> Codec[Any]:
    """A class that cannot be declared, such as a number of NumPy, may still arrive equal."""
    try:
        return _json_codec(cls)
    except CorgiError:
        return _json_codec(Any)


def _unencodable(value: Any, encode: Encode, error: Exception) -> RefusalError:
    """Find the part that has caused an encoder's error, which does not name it. A model encodes its own parts."""
    for place, part in ({} if is_model(type(value)) else parts_of(value) or {}).items():
        try:
            encode(part)
        except _ERRORS as inner:
            return _unencodable(part, encode, inner).at(place)
    return refusal_of_secret(value) or RefusalError(f"cannot be encoded: {error}", _HINT)


def _check_supported(info: msgspec.inspect.Type) -> None:
    """Raise TypeError now, instead of at the first message, for a class that msgspec does not support."""
    custom = info.cls if isinstance(info, msgspec.inspect.CustomType) else object
    if custom is not object and not is_model(custom) and not issubclass(custom, tuple(_READ_AS)):
        raise TypeError("make it a msgspec.Struct, a dataclass or a pydantic model, or pass codec=corgi.Codec(...)")


def _as_bytes(value: bytes) -> bytes:
    """``bytes`` alone would turn a number into as many zeros."""
    return value if type(value) is bytes else bytes(memoryview(value))


def _write_custom(value: Any, *, round_trip: bool, omits: bool) -> Any:
    if is_model(type(value)):
        omitted = unreadable_defaults(value) if omits else None
        # Pydantic would warn about a default of another class. The comparison finds those that matter.
        return value.model_dump(mode="json", by_alias=True, round_trip=round_trip, exclude=omitted, warnings=False)
    if isinstance(value, str):
        return str.__str__(value)
    if (kind := getattr(getattr(value, "dtype", None), "kind", "")) == "b" and not value.shape:  # NumPy's bool
        return bool(value)
    if isinstance(value, Real) and kind != "m":  # such as those of NumPy, whose durations would lose their unit
        return int(value) if isinstance(value, Integral) else float(value)
    raise TypeError(f"unsupported type {type(value).__name__}")


def _read_custom(type_: Any, value: Any) -> Any:
    """Validate a pydantic model through JSON, where strict models accept strings for datetimes."""
    cls = get_origin(type_) or type_
    if is_model(cls):
        return cls.model_validate_json(msgspec.json.encode(value))
    if isinstance(value, cls):
        return value
    if issubclass(cls, dict) and isinstance(value, dict):
        (mapping := cls()).update(value)  # the first argument of a defaultdict is its factory
        return mapping
    if any(issubclass(cls, base) and isinstance(value, read) for base, read in _READ_AS.items()):
        return cls(value)
    raise TypeError(f"cannot read {type(value).__name__} as {cls.__name__}")
