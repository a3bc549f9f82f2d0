"""The OpenAPI document: the framework's description of the handlers, plus errors, security and field descriptions.

A handler's ``opt`` can add properties that its signature does not show:

- ``raw_body``: the body is a message value of any type.
- ``raw_value``: the same, but the request has no parameters for message headers.
- ``query``: a struct whose fields are query parameters.
- ``query_except``: the fields of that struct that it does not accept.
- ``idempotent``: it accepts ``Idempotency-Key``.
- ``partial``: it can answer 207.
"""

import inspect
import re
from collections.abc import Iterable, Iterator
from importlib.metadata import version
from typing import Any

import msgspec
from litestar import Litestar
from litestar.handlers import HTTPRouteHandler
from litestar.openapi import OpenAPIConfig
from litestar.routes import HTTPRoute

from corgi.gateway.bodies import GatewayRequest
from corgi.gateway.problems import PROBLEM_JSON, Problem

Json = dict[str, Any]
_REFERENCE = "#/components/schemas/{name}"
_ATTRIBUTE = re.compile(r"^    (\w+): (.+(?:\n        .+)*)", re.MULTILINE)
_PARAMETERS: dict[str, list[Json]] = {
    "raw_body": [
        {
            "name": "header",
            "in": "query",
            "description": "A message header, as `NAME:VALUE`. Repeat it for more headers.",
            "schema": {"type": "array", "items": {"type": "string"}},
        },
        {
            "name": "keep_header",
            "in": "query",
            "description": "A request header to store with the message, or a prefix followed by `*`. Repeatable.",
            "schema": {"type": "array", "items": {"type": "string"}},
        },
    ],
    "idempotent": [
        {
            "name": "Idempotency-Key",
            "in": "header",
            "description": "A deduplication ID. A repeated request stores nothing.",
            "schema": {"type": "string"},
        }
    ],
}


def build_schema(router: Any, dependencies: Json) -> Json:
    """Describe the API's router. It is mounted in an application of its own, so the served one has no viewer pages."""
    config = OpenAPIConfig("Corgi HTTP API", version("corgi-mq"), render_plugins=[], create_examples=False)
    app = Litestar(
        [router], dependencies=dependencies, request_class=GatewayRequest, openapi_config=config, logging_config=None
    )
    document: Json = msgspec.json.decode(msgspec.json.encode(app.openapi_schema.to_schema(), enc_hook=lambda _: None))
    components = document["components"]
    components["schemas"] |= msgspec.json.schema_components([Problem], ref_template=_REFERENCE)[1]
    components["securitySchemes"] = {
        "token": {"type": "http", "scheme": "bearer"},
        "password": {"type": "http", "scheme": "basic"},
    }
    document["security"] = [{"token": []}, {"password": []}, {}]
    for route in app.routes:
        if isinstance(route, HTTPRoute):
            for method, (handler, _) in route.route_handler_map.items():
                if operation := document["paths"].get(route.path_format, {}).get(method.lower()):
                    _complete(operation, handler)
    structs = {_key(kind.__name__, kind.__struct_fields__): kind for kind in _structs(msgspec.Struct.__subclasses__())}
    for schema in components["schemas"].values():
        name = schema.get("title", "").partition("[")[0]
        if kind := structs.get(_key(name, schema.get("properties", {}))):
            _describe(schema, kind)
    return document


def _complete(operation: Json, handler: HTTPRouteHandler) -> None:
    summary, _, description = (inspect.getdoc(handler.fn) or "").partition("\n\n")
    operation |= {"operationId": handler.handler_name, "summary": summary, "description": " ".join(description.split())}
    ((status, success),) = [(status, one) for status, one in operation["responses"].items() if status < "300"]
    problem = {PROBLEM_JSON: {"schema": {"$ref": _REFERENCE.format(name="Problem")}}}
    operation["responses"] = {
        status: success | {"description": "Success."},
        **({"207": success | {"description": "Some items failed."}} if handler.opt.get("partial") else {}),
        "4XX": {"description": "The request was refused.", "content": problem},
        "5XX": {"description": "The cluster could not serve the request.", "content": problem},
    }
    parameters = operation.setdefault("parameters", [])
    if kind := handler.opt.get("query"):
        fields = msgspec.json.schema_components([kind])[1][kind.__name__]
        _describe(fields, kind)
        for name, field in fields["properties"].items():
            if name in handler.opt.get("query_except", ()):
                continue
            schema = field["anyOf"][0]  # without null
            parameters.append({"name": name, "in": "query", "description": field["description"], "schema": schema})
    parameters += [one for option, added in _PARAMETERS.items() if handler.opt.get(option) for one in added]
    if handler.opt.get("raw_body") or handler.opt.get("raw_value"):
        next(one for one in parameters if one["in"] == "path")["description"] = "The topic."
        operation["requestBody"] = {
            "content": {
                "application/json": {"schema": {}},
                "text/plain": {"schema": {"type": "string"}},
                "application/octet-stream": {"schema": {"type": "string", "format": "binary"}},
            }
        }


def _key(name: str, fields: Iterable[str]) -> tuple[str, frozenset[str]]:
    """Identify a struct or its schema. The HTTP API and the SQS API have structs of the same name."""
    return name, frozenset(fields)


def _structs(kinds: Iterable[type[msgspec.Struct]]) -> Iterator[type[msgspec.Struct]]:
    """Yield the structs of the SDK and then of the gateway, which take precedence if their keys collide."""
    found = list(kinds)
    for kind in found:
        found += kind.__subclasses__()
    for package in ("corgi.client.", "corgi.gateway."):
        yield from [kind for kind in found if kind.__module__.startswith(package)]


def _describe(schema: Json, kind: type[msgspec.Struct]) -> None:
    """Copy the summary and the ``Attributes:`` of a struct's docstring, and those of its bases, into its schema."""
    properties = schema.get("properties", {})
    schema["description"] = " ".join(inspect.cleandoc(kind.__doc__ or "").partition("\n\n")[0].split())
    if kind.__struct_config__.forbid_unknown_fields:
        schema["additionalProperties"] = False
    for base in kind.__mro__:
        for name, text in _ATTRIBUTE.findall(inspect.cleandoc(base.__doc__ or "")):
            if name in properties:
                properties[name].setdefault("description", " ".join(text.split()))
