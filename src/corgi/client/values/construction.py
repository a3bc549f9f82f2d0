"""Decoding the records that msgspec would build wrongly: Pydantic's dataclasses, and attrs classes with converters.

msgspec sets their fields without calling their library, so it takes a ``Field(...)`` for the default itself, and skips
validators and converters. Here it only reads their fields, and the library builds them.

An encoding has the fields of a finished record, and not the arguments of its constructor. A converter that cannot be
repeated, such as ``json.loads``, must therefore not see them again (ADR 98).
"""

from collections.abc import Callable, Iterator
from decimal import Decimal
from functools import partial
from itertools import repeat
from typing import Any

import msgspec
from msgspec import inspect as types

from corgi.client.decoding import DECODER_LOCK
from corgi.client.values.libraries import LibraryClass, library_class
from corgi.client.values.parts import Place

Decode = Callable[[bytes], Any]
Hook = Callable[[Any, Any], Any]


def constructing_decoder(annotation: Any, info: types.Type, read_custom: Hook, *, is_json: bool) -> Decode | None:
    """Return the decoder of a type that contains such a record, or else None. Hold ``DECODER_LOCK``."""
    members = _members(info)
    classes = {id(one): found for one in members if (found := _library_class(one)) is not None}
    if not classes:
        return None
    holders = set(classes)
    while more := {id(one) for one in members if not holders.isdisjoint(map(id, _inner(one)))} - holders:
        holders |= more
    has_decimals = any(isinstance(one, types.DecimalType) for one in members)
    parser = msgspec.json.Decoder(float_hook=_number if has_decimals else None) if is_json else msgspec.msgpack
    builder = _Builder(classes, holders, partial(msgspec.convert, dec_hook=read_custom, str_keys=is_json))
    return lambda data: builder.converted(builder.built(info, parser.decode(data), "$"), annotation)


class _Builder:
    """``classes`` and ``holders`` have the ``id`` of the types of such records, and of all types that contain one."""

    def __init__(self, classes: dict[int, LibraryClass], holders: set[int], convert: Hook) -> None:
        self._classes = classes
        self._holders = holders
        self._convert = convert

    def converted(self, plain: Any, annotation: Any) -> Any:
        """Return plain data as a type. The records that are already built stay as they are."""
        with DECODER_LOCK:
            return self._convert(plain, annotation)

    def built(self, info: types.Type, plain: Any, path: str) -> Any:
        """Replace such records in plain data. Data that does not fit the type stays, for ``converted`` to refuse."""
        if id(info) not in self._holders:
            return plain
        if isinstance(info, types.UnionType | types.Metadata):  # at most one member fits
            for member in _inner(info):
                plain = self.built(member, plain, path)
            return plain
        for place, inner in _places(info, plain):
            plain[place] = self.built(inner, plain[place], f"{path}.{place}" if type(place) is str else f"{path}[...]")
        if (library := self._classes.get(id(info))) is None or type(plain) is not dict:
            return plain
        try:
            return library.build(self.converted(plain, library.fields))
        except (msgspec.ValidationError, TypeError, ValueError) as error:
            text, _, inside = str(error).partition(" - at `$")
            raise msgspec.ValidationError(f"{text} - at `{path}{inside or '`'}") from error


def _library_class(info: types.Type) -> LibraryClass | None:
    return library_class(info.cls) if isinstance(info, types.DataclassType) else None


def _members(info: types.Type) -> list[types.Type]:
    """Return a type and all types in it, which may recur."""
    found, pending = {}, [info]
    while pending:
        if id(one := pending.pop()) not in found:
            found[id(one)] = one
            pending += _inner(one)
    return list(found.values())


def _inner(info: types.Type) -> tuple[types.Type, ...]:
    match info:
        case types.Metadata():
            return (info.type,)
        case types.UnionType():
            return info.types
        case types.CollectionType():
            return (info.item_type,)
        case types.TupleType():
            return info.item_types
        case types.DictType() | types.FrozenDictType():
            return (info.value_type,)
        case _:
            return tuple([field.type for field in getattr(info, "fields", ())])


def _places(info: types.Type, plain: Any) -> Iterator[tuple[Place, types.Type]]:
    """Yield the place and the type of each part of plain data, if that has the form of this type."""
    inner, tag = _inner(info), getattr(info, "tag", None)
    is_array = isinstance(info, types.CollectionType | types.TupleType | types.NamedTupleType)
    if type(plain) is not (list if is_array or getattr(info, "array_like", False) else dict):
        return
    if isinstance(info, types.CollectionType | types.DictType | types.FrozenDictType):
        yield from zip(range(len(plain)) if is_array else list(plain), repeat(inner[0]))
    elif isinstance(plain, list):
        if tag is None or plain[:1] == [tag]:
            yield from zip(range(tag is not None, len(plain)), inner, strict=False)
    elif tag is None or plain.get(getattr(info, "tag_field", None), tag) == tag:
        yield from [(one.encode_name, one.type) for one in getattr(info, "fields", ()) if one.encode_name in plain]


def _number(text: str) -> float | Decimal:
    """Keep the digits that a float would lose, since the field may be a ``Decimal``."""
    return float(text) if Decimal(repr(float(text))) == Decimal(text) else Decimal(text)
