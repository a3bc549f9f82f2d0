"""Encoding and decoding of Kafka message bodies, in all versions, from one typed struct per message.

A message is a frozen struct whose annotations give the wire type and versions of each field:

    class Topic(Body, frozen=True):
        name: str
        topic_id: Annotated[Uuid, Since(10)] = NO_UUID
        partitions: tuple[Partition, ...] = ()

``str`` has an int16 length and ``bytes`` an int32 length, or a compact one in flexible versions. ``| None`` makes them,
and arrays, nullable. A field that a version lacks is read as its default and is not written. Tagged fields (KIP-482)
are written if they differ from their default, and unknown tags are skipped. A field named ``message`` is an error
message, and long arguments in it are cut when it is written.

Decoding is bounded: counts are checked against the remaining bytes before allocating, nesting follows the declarations,
and a message has at most ELEMENTS_MAX elements and tags in total.

The formats are from Kafka's protocol guide, KIP-482 and KIP-893.
"""

import struct
import types
from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache
from itertools import starmap
from operator import attrgetter
from typing import Annotated, Any, NamedTuple, Union, get_args, get_origin, get_type_hints

import msgspec

from corgi.base.errors import CorgiError
from corgi.base.support.quoting import shorten_arguments
from corgi.broker.kafka.primitives import STRING_BYTES_MAX, Reader, put_count, put_text, put_uvarint, short


class Body(msgspec.Struct, frozen=True, gc=False):
    """Base class of message bodies and their nested structs."""


@dataclass(frozen=True, slots=True)
class Since:
    """The first version that has the field."""

    version: int


@dataclass(frozen=True, slots=True)
class Until:
    """The last version that has the field."""

    version: int


@dataclass(frozen=True, slots=True)
class NullSince:
    """The first version in which the field, declared with ``| None``, may be null."""

    version: int


@dataclass(frozen=True, slots=True)
class Repeated:
    """Marks a field that is often the same object as in the previous struct, so that its encoding is reused."""


@dataclass(frozen=True, slots=True)
class Tag:
    """Marks a tagged field of flexible versions."""

    number: int


@dataclass(frozen=True, slots=True)
class Fixed:
    """A wire type of fixed size."""

    form: struct.Struct


Int8 = Annotated[int, Fixed(struct.Struct(">b"))]
Int16 = Annotated[int, Fixed(struct.Struct(">h"))]
Int32 = Annotated[int, Fixed(struct.Struct(">i"))]
Int64 = Annotated[int, Fixed(struct.Struct(">q"))]
Float64 = Annotated[float, Fixed(struct.Struct(">d"))]
Uuid = Annotated[bytes, Fixed(struct.Struct(">16s"))]
NO_UUID = bytes(16)

_BOOL = struct.Struct(">?")


_Read = Callable[[Reader], Any]
_Write = Callable[[bytearray, Any], None]
_Many = Callable[[Reader, int], tuple[Any, ...]]


class _Type:
    """The reader and writer of one wire type, and its minimum size.

    ``form`` is its ``struct`` format if its size is fixed; adjacent fields of such types are read and written together.
    ``many`` reads a whole array, if that is faster than reading each element.
    """

    __slots__ = ("bytes_min", "form", "many", "read", "write")

    def __init__(self, read: _Read, write: _Write, bytes_min: int, form: str = "", many: _Many | None = None) -> None:
        self.read = read
        self.write = write
        self.bytes_min = bytes_min
        self.form = form
        self.many = many


class _Field:
    """A field in one version. It is ``present`` if that version has it on the wire. Tagged fields have a number."""

    __slots__ = ("default", "name", "present", "tag", "type")

    def __init__(self, name: str, kind: _Type | None, default: object, tag: int | None) -> None:
        self.name = name
        self.type = kind
        self.present = kind is not None
        self.default = default
        self.tag = tag


def read_body[B: Body](kind: type[B], version: int, reader: Reader, *, flexible: bool) -> B:
    """Decode the body at the reader's position. Raises CorgiError "malformed-frame"."""
    body: B = _struct_type(kind, version, flexible).read(reader)
    return body


def write_body(body: Body, version: int, out: bytearray, *, flexible: bool) -> None:
    """Append a body."""
    _struct_type(type(body), version, flexible).write(out, body)


@lru_cache(maxsize=4096)
def _struct_type(kind: type[Body], version: int, flexible: bool) -> _Type:
    hints = get_type_hints(kind, include_extras=True)
    fields = [_field(info, hints[info.name], version, flexible) for info in msgspec.structs.fields(kind)]
    ordered = [field for field in fields if field.present and field.tag is None]
    tagged = {field.tag: field for field in fields if field.present and field.tag is not None}
    place = {field.name: i for i, field in enumerate(fields)}
    defaults = [field.default for field in fields]
    runs = _runs(ordered, place)
    reads = [(run.place, run.type.read) for run in runs]
    writes = [(attrgetter(*run.names), run.type.write) for run in runs]

    def read(reader: Reader) -> Body:
        values = defaults[:]
        for where, read_run in reads:
            values[where] = read_run(reader)
        if flexible:
            if tagged:
                _read_tags(reader, tagged, values, place)
            else:
                reader.skip_tags()
        return kind(*values)

    def write(out: bytearray, body: Body) -> None:
        for get, write_run in writes:
            write_run(out, get(body))
        if flexible:
            if tagged:
                _write_tags(out, tagged, body)
            else:
                out.append(0)

    bytes_min = sum(run.type.bytes_min for run in runs) + flexible
    form = runs[0].type.form if len(runs) == 1 and runs[0].first == 0 and not tagged else ""
    many = _many_structs(kind, read, form + "x" * flexible) if form else None
    return _Type(read, write, bytes_min, many=many)


class _Run(NamedTuple):
    """Fields that are adjacent on the wire and in the struct, and are read and written together."""

    first: int
    names: tuple[str, ...]
    type: _Type

    @property
    def place(self) -> int | slice:
        """The index or slice of these fields among all of the struct's values."""
        return self.first if len(self.names) == 1 else slice(self.first, self.first + len(self.names))


def _runs(fields: list[_Field], place: dict[str, int]) -> list[_Run]:
    """Return the fields in order, with adjacent fixed-size fields merged."""
    runs: list[_Run] = []
    for field in fields:
        assert field.type is not None
        first, names, form = place[field.name], (field.name,), field.type.form
        last = runs[-1] if runs else None
        if form and last is not None and last.type.form and last.first + len(last.names) == first:
            runs[-1] = _Run(last.first, last.names + names, _several_type(last.type.form + form))
        else:
            runs.append(_Run(first, names, field.type))
    return runs


def _many_structs(kind: type[Body], read: _Read, form: str) -> _Many:
    """Return an array reader for fixed-size structs. It falls back to ``read`` if any element has tags."""
    whole = struct.Struct(f">{form}")

    def many(reader: Reader, count: int) -> tuple[Body, ...]:
        at, end = reader.at, reader.at + count * whole.size
        if form[-1] == "x" and any(reader.view[at + whole.size - 1 : end : whole.size]):
            return tuple([read(reader) for _ in range(count)])
        reader.at = end
        return tuple(starmap(kind, whole.iter_unpack(reader.view[at:end])))

    return many


def _read_tags(reader: Reader, tagged: dict[int, _Field], values: list[object], place: dict[str, int]) -> None:
    count = reader.uvarint()
    reader.expect(count, 1)
    for _ in range(count):
        number = reader.uvarint()
        inner = Reader(reader.take(reader.uvarint()))
        inner.left = reader.left
        field = tagged.get(number)
        if field is not None and field.type is not None:
            values[place[field.name]] = field.type.read(inner)
        reader.left = inner.left


def _write_tags(out: bytearray, tagged: dict[int, _Field], body: Body) -> None:
    present = [
        (number, field) for number, field in sorted(tagged.items()) if getattr(body, field.name) != field.default
    ]
    put_uvarint(out, len(present))
    for number, field in present:
        assert field.type is not None
        inner = bytearray()
        field.type.write(inner, getattr(body, field.name))
        put_uvarint(out, number)
        put_uvarint(out, len(inner))
        out += inner


def _field(info: msgspec.structs.FieldInfo, hint: Any, version: int, flexible: bool) -> _Field:
    tag, since, until = None, 0, 1 << 15
    marks = get_args(hint)[1:] if get_origin(hint) is Annotated else ()
    for mark in marks:
        if isinstance(mark, Since):
            since = mark.version
        elif isinstance(mark, Until):
            until = mark.version
        elif isinstance(mark, Tag):
            tag = mark.number
    default = info.default
    if default is msgspec.NODEFAULT and info.default_factory is not msgspec.NODEFAULT:
        default = info.default_factory()
    present = since <= version <= until and (tag is None or flexible)
    kind = _type_of(hint, version, flexible) if present else None
    if kind is not None and info.name == "message":
        kind = _error_message_type(kind)
    return _Field(info.name, kind, default, tag)


def _error_message_type(string: _Type) -> _Type:
    def write(out: bytearray, message: str | None) -> None:
        string.write(out, message and shorten_arguments(message))

    return _Type(string.read, write, string.bytes_min)


def _type_of(hint: Any, version: int, flexible: bool, *, may_be_null: bool = True) -> _Type:
    if get_origin(hint) is Annotated:
        base, *marks = get_args(hint)
        for mark in marks:
            if isinstance(mark, Fixed):
                return _fixed_type(mark.form)
        may_be_null = all(version >= mark.version for mark in marks if isinstance(mark, NullSince))
        found = _type_of(base, version, flexible, may_be_null=may_be_null)
        return _repeated_type(found) if any(isinstance(mark, Repeated) for mark in marks) else found
    nullable = False
    if get_origin(hint) in (Union, types.UnionType):
        (hint,) = [one for one in get_args(hint) if one is not type(None)]
        nullable = may_be_null
    if get_origin(hint) is tuple:
        return _array_type(_type_of(get_args(hint)[0], version, flexible), flexible, nullable)
    if hint is bool:
        return _fixed_type(_BOOL)
    if hint is str:
        return _string_type(flexible, nullable)
    if hint is bytes:
        return _bytes_type(flexible, nullable)
    return (
        _nullable_struct(_struct_type(hint, version, flexible)) if nullable else _struct_type(hint, version, flexible)
    )


def _repeated_type(inner: _Type) -> _Type:
    last: object = None
    encoded = b""

    def write(out: bytearray, value: object) -> None:
        nonlocal last, encoded
        if value is not last:
            fresh = bytearray()
            inner.write(fresh, value)
            last, encoded = value, bytes(fresh)
        out += encoded

    return _Type(inner.read, write, inner.bytes_min)


def _fixed_type(form: struct.Struct) -> _Type:
    def write(out: bytearray, value: object) -> None:
        out += form.pack(value)

    return _Type(lambda reader: reader.fixed(form), write, form.size, form.format[1:])


def _several_type(form: str) -> _Type:
    """Return the type of several fixed-size values, as a tuple."""
    several = struct.Struct(f">{form}")

    def read(reader: Reader) -> tuple[Any, ...]:
        at = reader.at
        reader.at = at + several.size
        if reader.at > reader.end:
            raise short()
        return several.unpack_from(reader.view, at)

    def write(out: bytearray, values: tuple[Any, ...]) -> None:
        out += several.pack(*values)

    return _Type(read, write, several.size, form)


def _nullable_struct(inner: _Type) -> _Type:
    def read(reader: Reader) -> Body | None:
        return None if reader.take(1)[0] == 0xFF else inner.read(reader)

    def write(out: bytearray, value: Body | None) -> None:
        out.append(0xFF if value is None else 1)
        if value is not None:
            inner.write(out, value)

    return _Type(read, write, 1)


def _check_null(nullable: bool) -> None:
    if not nullable:
        raise CorgiError("malformed-frame", "a field that is not nullable is null")


def _string_type(compact: bool, nullable: bool) -> _Type:
    def read(reader: Reader) -> str | None:
        length = reader.uvarint() - 1 if compact else reader.length(compact=False, short_form=True)
        if length < 0:
            _check_null(nullable)
            return None
        if length > STRING_BYTES_MAX:
            raise CorgiError("malformed-frame", f"a string of {length} bytes is too long")
        try:
            return str(reader.take(length), "utf-8")
        except UnicodeDecodeError:
            raise CorgiError("malformed-frame", "a string is not UTF-8") from None

    def write(out: bytearray, value: str | None) -> None:
        put_text(out, value, compact=compact)

    return _Type(read, write, 1 if compact else 2)


def _bytes_type(compact: bool, nullable: bool) -> _Type:
    def read(reader: Reader) -> bytes | None:
        length = reader.length(compact=compact, short_form=False)
        if length < 0:
            _check_null(nullable)
            return None
        return bytes(reader.take(length))

    def write(out: bytearray, value: bytes | None) -> None:
        put_count(out, -1 if value is None else len(value), compact=compact)
        if value is not None:
            out += value

    return _Type(read, write, 1 if compact else 4)


def _array_type(inner: _Type, compact: bool, nullable: bool) -> _Type:
    read_one, write_one, bytes_each, read_many = inner.read, inner.write, max(1, inner.bytes_min), inner.many

    def read(reader: Reader) -> tuple[Any, ...] | None:
        count = reader.uvarint() - 1 if compact else reader.length(compact=False, short_form=False)
        if count < 0:
            _check_null(nullable)
            return None
        reader.expect(count, bytes_each)
        if read_many is not None:
            return read_many(reader, count)
        return tuple([read_one(reader) for _ in range(count)])

    def write(out: bytearray, value: tuple[Any, ...] | None) -> None:
        put_count(out, -1 if value is None else len(value), compact=compact)
        for one in value or ():
            write_one(out, one)

    return _Type(read, write, 1 if compact else 4)
