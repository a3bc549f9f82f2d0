"""Serialisation of typed message values. Pickle is not offered, because data from a broker is untrusted."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Generic, Literal, TypeVar, cast

import msgspec

from corgi.base.errors import CorgiError
from corgi.client.decoding import DECODER_LOCK

V = TypeVar("V")
Format = Literal["json", "msgpack"]
_WRITTEN = (dict, list, tuple, set, frozenset)  # subclasses of these can be encoded, though not decoded


class Codec(Generic[V]):
    """A pair of functions that convert message values to and from bytes.

    Args:
        name: The name of the format, used in error messages.
        encode: Converts a value to bytes.
        decode: Converts bytes to a value.

    A ``TypeError``, ``ValueError`` or msgspec error in either function is raised as CorgiError "codec".
    """

    __slots__ = ("_decode", "_encode", "name")

    def __init__(self, name: str, encode: Callable[[V], bytes], decode: Callable[[bytes], V]) -> None:
        self.name = name
        self._encode = encode
        self._decode = decode

    def encode(self, value: V) -> bytes:
        try:
            return self._encode(value)
        except (msgspec.MsgspecError, TypeError, ValueError) as error:
            raise CorgiError("codec", f"cannot encode the value as {self.name}: {error}") from error

    def decode(self, data: bytes) -> V:
        try:
            return self._decode(data)
        except (msgspec.MsgspecError, TypeError, ValueError) as error:
            raise CorgiError("codec", f"cannot decode the value as {self.name}: {error}") from error


def codec_for(type_: type[V], format_: Format) -> Codec[V]:
    """Return the codec for a type. Raises "codec" if the type is unsupported.

    bytes pass through and str is UTF-8. Other types use msgspec: structs, dataclasses, attrs classes, dicts, lists and
    numbers. Pydantic models, on their own or nested in those, use their own methods.
    """
    if type_ is bytes:
        return cast("Codec[V]", Codec[bytes]("bytes", bytes, bytes))
    if type_ is str:
        return cast("Codec[V]", Codec[str]("text", str.encode, bytes.decode))
    name = getattr(type_, "__name__", str(type_))
    try:
        _check(type_)
        if format_ == "json":
            with DECODER_LOCK:
                json = msgspec.json.Decoder(type_, dec_hook=_read_model)
            return Codec(f"{name} in JSON", msgspec.json.Encoder(enc_hook=_write_model).encode, json.decode)
        if format_ == "msgpack":
            with DECODER_LOCK:
                msgpack: Any = msgspec.msgpack.Decoder(type_, dec_hook=_read_model)
            return Codec(f"{name} in msgpack", msgspec.msgpack.Encoder(enc_hook=_write_model).encode, msgpack.decode)
    except TypeError as error:
        raise CorgiError("codec", f"msgspec cannot handle {name}: {error}") from error
    raise CorgiError("invalid-argument", f'format is "json" or "msgpack", not {format_!r}')


def _check(type_: object) -> None:
    """Raise TypeError now, instead of at the first message, for a class that msgspec does not support."""
    with DECODER_LOCK:
        info = msgspec.inspect.type_info(type_)
    custom = info.cls if isinstance(info, msgspec.inspect.CustomType) else object
    if custom is not object and not _is_model(custom) and not issubclass(custom, _WRITTEN):
        raise TypeError("make it a msgspec.Struct, a dataclass or a pydantic model, or pass codec=corgi.Codec(...)")


def _is_model(type_: type) -> bool:
    """Return whether this is a pydantic model. It checks for the methods, so pydantic is not a dependency."""
    return hasattr(type_, "model_dump") and hasattr(type_, "model_validate_json")


def _write_model(value: Any) -> Any:
    if _is_model(type(value)):
        return value.model_dump(mode="json", by_alias=True)
    raise TypeError(f"unsupported type {type(value).__name__}")


def _read_model(type_: type, value: Any) -> Any:
    """Validate a pydantic model through JSON, where strict models accept strings for datetimes."""
    if _is_model(type_):
        return cast("Any", type_).model_validate_json(msgspec.json.encode(value))
    raise TypeError(f"unsupported type {type_.__name__}")
