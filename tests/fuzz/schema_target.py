"""A fuzz target for messages in the Confluent wire format.

Its schemas have no arrays and no recursion. Those are bounded only by the worker process (tests/schemas).
"""

import json

from corgi.gateway.schemas import formats
from corgi.gateway.schemas.framing import schema_id_of
from schema_support import JSON, NESTED_PROTOBUF, PROTOBUF, SCHEMAS, framed, order


def messages() -> list[bytes]:
    return [
        order("ada", 2),
        framed(PROTOBUF, b"\x04\x02\x00\x08\x01"),
        framed(NESTED_PROTOBUF, b"\x00\x0a\x05\x0a\x03ada\x12\x02\x08\x01"),
        framed(JSON, b'{"a": [1, "b"]}'),
    ]


def decode(data: bytes) -> None:
    """A message becomes one line of JSON, or gets a reason."""
    if (schema := SCHEMAS.get(schema_id_of(data))) is not None:
        found = formats.decode(schema, data, 1000)
        assert bool(found.text) != bool(found.reason)
        assert b"\n" not in found.text
        json.loads(found.text or "0")
