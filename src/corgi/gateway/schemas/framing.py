"""The Confluent wire format, and the types that the decoder exchanges with its worker process.

a zero byte | schema ID, a big-endian u32 | for Protobuf: message indexes | the encoded data
"""

from typing import IO

import msgspec

PREFIX_BYTES = 5
_LENGTH_BYTES = 4


class Schema(msgspec.Struct, frozen=True, array_like=True):
    """A schema of a registry.

    Attributes:
        kind: "AVRO", "PROTOBUF" or "JSON".
        texts: The name and text of each referenced schema, after those that it refers to, and last the schema itself.
            A Protobuf text is a FileDescriptorProto in base64.
    """

    kind: str
    texts: tuple[tuple[str, str], ...]


class Decoded(msgspec.Struct, frozen=True, array_like=True):
    """A message as one line of JSON in ``text``, or else the ``reason`` why it could not be decoded."""

    schema_id: int
    kind: str = ""
    text: bytes = b""
    reason: str = ""


class Job(msgspec.Struct, frozen=True, array_like=True):
    """Messages for the worker, which answers each with a ``Decoded``. ``cpu_s`` limits the time for one of them."""

    schemas: dict[int, Schema]
    messages: list[bytes]
    text_bytes_max: int
    cpu_s: float


JOBS, RESULTS = msgspec.msgpack.Decoder(Job), msgspec.msgpack.Decoder(Decoded)


def schema_id_of(data: bytes | None) -> int:
    """Return the schema ID of a key or value, or 0 if it is not in the wire format."""
    if data is None or len(data) < PREFIX_BYTES or data[0]:
        return 0
    return int.from_bytes(data[1:PREFIX_BYTES], "big")


def send(pipe: IO[bytes], item: Job | Decoded) -> None:
    body = msgspec.msgpack.encode(item)
    pipe.write(len(body).to_bytes(_LENGTH_BYTES, "big") + body)
    pipe.flush()


def receive[T](pipe: IO[bytes], decoder: msgspec.msgpack.Decoder[T]) -> T | None:
    """Return the next item, or None if the other process has ended."""
    length = int.from_bytes(pipe.read(_LENGTH_BYTES), "big")
    body = pipe.read(length)
    return decoder.decode(body) if 0 < length == len(body) else None
