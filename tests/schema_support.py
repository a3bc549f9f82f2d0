"""Schemas, messages in the Confluent wire format, and a small registry on the loopback that serves them."""

import base64
import contextlib
import io
import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from typing import Any

import fastavro
from google.protobuf import descriptor_pb2, text_format

from corgi.gateway.schemas.framing import Schema

AVRO, PROTOBUF, JSON, NESTED_AVRO, NESTED_PROTOBUF, NULLS, CHAIN = range(1, 8)
ORDER = {
    "type": "record",
    "name": "shop.Order",
    "fields": [{"name": "who", "type": "string"}, {"name": "tickets", "type": "int"}],
}
PAIR = {"type": "record", "name": "Pair", "fields": [{"name": name, "type": "shop.Order"} for name in "ab"]}
LINK = {"type": "record", "name": "Link", "fields": [{"name": "next", "type": ["null", "Link"]}]}


def serialized(text: str) -> str:
    """Return a Protobuf file, given in the text format, as a registry serves it."""
    return base64.b64encode(text_format.Parse(text, descriptor_pb2.FileDescriptorProto()).SerializeToString()).decode()


ORDER_PROTO = serialized("""
    name: "default" package: "shop" syntax: "proto3"
    message_type {
        name: "Order"
        field { name: "buyer_name" number: 1 type: TYPE_STRING }
        field { name: "tickets" number: 2 type: TYPE_INT32 }
    }
    message_type { name: "Outer" nested_type { name: "Inner" field { name: "on" number: 1 type: TYPE_BOOL } } }
""")
SALE_PROTO = serialized("""
    name: "default" syntax: "proto3"
    dependency: ["shop/order.proto", "google/protobuf/timestamp.proto", "confluent/meta.proto"]
    message_type {
        name: "Sale"
        field { name: "order" number: 1 type_name: "shop.Order" }
        field { name: "at" number: 2 type: TYPE_MESSAGE type_name: ".google.protobuf.Timestamp" }
        field { name: "price" number: 3 type: TYPE_MESSAGE type_name: ".confluent.type.Decimal" }
    }
""")
SCHEMAS = {
    AVRO: Schema("AVRO", (("", json.dumps(ORDER)),)),
    PROTOBUF: Schema("PROTOBUF", (("", ORDER_PROTO),)),
    JSON: Schema("JSON", ()),
    NESTED_AVRO: Schema("AVRO", (("shop.Order", json.dumps(ORDER)), ("", json.dumps(PAIR)))),
    NESTED_PROTOBUF: Schema("PROTOBUF", (("shop/order.proto", ORDER_PROTO), ("", SALE_PROTO))),
}
_PROTO = {"schemaType": "PROTOBUF", "schema": 'syntax = "proto3";'}
_IMPORTS = {"references": [{"name": "shop/order.proto", "subject": "shop/order.proto", "version": 1}]}
ANSWERS: dict[str, Any] = {  # a number is an HTTP status
    "/schemas/ids/1": {"schema": json.dumps(ORDER)},
    "/schemas/ids/2": _PROTO,
    "/schemas/ids/2?format=serialized": _PROTO | {"schema": ORDER_PROTO},
    "/schemas/ids/3": {"schemaType": "JSON", "schema": "{}", "references": None},
    "/schemas/ids/4": {
        "schema": json.dumps(PAIR),
        "references": [{"name": "shop.Order", "subject": "o", "version": 3}],
    },
    "/subjects/o/versions/3": {"schema": json.dumps(ORDER)},
    "/schemas/ids/5": _PROTO | _IMPORTS,
    "/schemas/ids/5?format=serialized": 500,  # as in Karapace, for a schema with references
    "/schemas/ids/5/versions": [{"subject": "sales", "version": 2}],
    "/subjects/sales/versions/2?format=serialized": _PROTO | _IMPORTS | {"schema": SALE_PROTO},
    "/subjects/shop%2Forder.proto/versions/1?format=serialized": _PROTO | {"schema": ORDER_PROTO},
    "/schemas/ids/6": {"schema": '{"type": "array", "items": "null"}'},
    "/schemas/ids/7": {"schema": json.dumps(LINK)},
}


def framed(number: int, data: bytes) -> bytes:
    return b"\0" + number.to_bytes(4, "big") + data


def avro(schema: Any, value: object) -> bytes:
    stream = io.BytesIO()
    fastavro.schemaless_writer(stream, schema, value)
    return stream.getvalue()


def order(who: str, tickets: int) -> bytes:
    return framed(AVRO, avro(ORDER, {"who": who, "tickets": tickets}))


class FakeRegistry(HTTPServer):
    """Serves ``answers``, and records the path and Authorization header of each request."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.answers = dict(ANSWERS)
        self.requests: list[tuple[str, str | None]] = []


class _Handler(BaseHTTPRequestHandler):
    server: FakeRegistry

    def do_GET(self) -> None:
        self.server.requests.append((self.path, self.headers["Authorization"]))
        answer = self.server.answers.get(self.path, 404)
        self.send_response(answer if isinstance(answer, int) else 200)
        self.send_header("Location", "/schemas/ids/1")
        self.end_headers()
        with contextlib.suppress(OSError):
            self.wfile.write(json.dumps(answer).encode())

    def log_message(self, *_: Any) -> None:
        """Keep the test's output clean."""


@contextlib.contextmanager
def fake_registry() -> Iterator[FakeRegistry]:
    with FakeRegistry() as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
