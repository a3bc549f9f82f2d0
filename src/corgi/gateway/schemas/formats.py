"""Avro, Protobuf and JSON Schema messages as JSON.

A few bytes can make these libraries work for hours or overflow the stack, so only ``schemas.worker`` calls this module.
"""

import base64
import io
import json
from collections.abc import Callable, Iterable
from functools import cache, lru_cache
from typing import Any

import fastavro
import msgspec
from google.protobuf import (
    any_pb2,
    descriptor_pb2,
    descriptor_pool,
    duration_pb2,
    empty_pb2,
    field_mask_pb2,
    json_format,
    message_factory,
    struct_pb2,
    timestamp_pb2,
    wrappers_pb2,
)

from corgi.gateway.schemas.avro import readable_schema
from corgi.gateway.schemas.framing import PREFIX_BYTES, Decoded, Schema, schema_id_of

REASON_CHARACTERS_MAX = 300
INDEXES_MAX = 100  # the nesting of a Protobuf message type
_WELL_KNOWN = (
    any_pb2,
    descriptor_pb2,
    duration_pb2,
    empty_pb2,
    field_mask_pb2,
    struct_pb2,
    timestamp_pb2,
    wrappers_pb2,
)
_BUILT_IN_PACKAGES = ("confluent.type.", "google.type.")  # registries know these, and do not list them as references

Reader = Callable[[bytes], bytes]
Texts = tuple[tuple[str, str], ...]


def decode(schema: Schema, message: bytes, text_bytes_max: int) -> Decoded:
    """Decode a message in the wire format. A failure is reported in the result."""
    number, problem = schema_id_of(message), "cannot be used"
    try:
        read = _reader(schema)
        problem = "does not match the message"
        text = read(message[PREFIX_BYTES:])
    except MemoryError:
        return Decoded(number, schema.kind, reason="decoding it needs too much memory")
    except Exception as error:  # noqa: BLE001 - the libraries raise a dozen kinds for invalid input
        detail = " ".join(str(error)[:REASON_CHARACTERS_MAX].split()) or type(error).__name__
        return Decoded(number, schema.kind, reason=f"schema {number} {problem}: {ascii(detail)[1:-1]}")
    if len(text) > text_bytes_max:
        return Decoded(number, schema.kind, reason=f"it has more than {text_bytes_max} bytes as JSON")
    return Decoded(number, schema.kind, text)


@lru_cache(maxsize=256)
def _reader(schema: Schema) -> Reader:
    if schema.kind == "AVRO":
        return _avro(schema.texts)
    if schema.kind == "PROTOBUF":
        return _protobuf(schema.texts)
    if schema.kind == "JSON":
        return _json
    raise ValueError(f"its type {schema.kind} is not known")


def _json(data: bytes) -> bytes:
    """Return the document on one line. It is not validated against its schema."""
    data.decode()
    return msgspec.json.format(data, indent=-1)


def _avro(texts: Texts) -> Reader:
    schemas = [json.loads(text) for _, text in texts]  # a default may be NaN, or a number of any size
    schema = fastavro.parse_schema(readable_schema(schemas))
    bare = schemas[-1] in ("bytes", {"type": "bytes"})  # Confluent's serializers write this one type without its length

    def read(data: bytes) -> bytes:
        if bare:
            return msgspec.json.encode(data)
        stream = io.BytesIO(data)
        value = fastavro.schemaless_reader(stream, schema)
        if left := len(data) - stream.tell():
            raise ValueError(f"{left} bytes are left over")
        return msgspec.json.encode(value)

    return read


def _protobuf(texts: Texts) -> Reader:
    pool, known = descriptor_pool.DescriptorPool(), set[str]()
    for module in _WELL_KNOWN:
        known.add(pool.AddSerializedFile(module.DESCRIPTOR.serialized_pb).name)
    *_, file = [_add_file(pool, known, name or "(schema)", text) for name, text in texts]

    @cache
    def class_at(indexes: tuple[int, ...]) -> Any:
        names, types = [file.package] if file.package else [], file.message_type
        for index in indexes:
            if index >= len(types):
                raise ValueError(f"it has no message type with the indexes {list(indexes)}")
            names.append(types[index].name)
            types = types[index].nested_type
        return message_factory.GetMessageClass(pool.FindMessageTypeByName(".".join(names)))

    def read(data: bytes) -> bytes:
        stream = io.BytesIO(data)
        message = class_at(_indexes(stream)).FromString(stream.read())
        options = {"always_print_fields_with_no_presence": True, "preserving_proto_field_name": True}
        return msgspec.json.encode(json_format.MessageToDict(message, descriptor_pool=pool, **options))

    return read


def _add_file(pool: Any, known: set[str], name: str, text: str) -> Any:
    """Add a file under the name by which it is imported, without the imports that the registry did not provide."""
    try:
        file = descriptor_pb2.FileDescriptorProto.FromString(base64.b64decode(text, validate=True))
    except ValueError:
        raise ValueError("the registry does not serve Protobuf schemas with format=serialized") from None
    if name not in known:
        file.name = name
        file.dependency[:] = [one for one in file.dependency if one in known]
        del file.public_dependency[:], file.weak_dependency[:]
        if not any(one.startswith(("confluent/type/", "google/type/")) for one in file.dependency):
            _built_in_types_as_bytes(file.message_type)
        known.add(pool.AddSerializedFile(file.SerializeToString()).name)
    return file


def _built_in_types_as_bytes(types: Iterable[Any]) -> None:
    """Show a field whose type only the registry has as bytes, so that the other fields can be decoded."""
    for one in types:
        _built_in_types_as_bytes(one.nested_type)
        for field in one.field:
            if field.type_name.removeprefix(".").startswith(_BUILT_IN_PACKAGES):
                field.type = field.TYPE_BYTES
                field.ClearField("type_name")


def _indexes(stream: io.BytesIO) -> tuple[int, ...]:
    """Read the path to a message type in its file: a count and the indexes. An empty path means the first type."""
    count = _number(stream)
    if count > INDEXES_MAX:
        raise ValueError(f"the message type is nested {count} levels deep")
    return tuple([_number(stream) for _ in range(count)]) or (0,)


def _number(stream: io.BytesIO) -> int:
    """Read a zigzag varint, which is also Avro's encoding of an int."""
    number = fastavro.schemaless_reader(stream, "int")
    if not isinstance(number, int) or number < 0:
        raise ValueError("a message index is negative")
    return number
