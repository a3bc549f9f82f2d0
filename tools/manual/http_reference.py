"""The HTTP reference, as Markdown, from the gateway's OpenAPI document."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

from corgi.gateway.api.routes import SUBJECTS
from corgi.gateway.app import api_schema
from tools.manual.markdown import table


def http() -> str:
    document = api_schema()
    operations = [(path, method, one) for path, item in document["paths"].items() for method, one in item.items()]
    parts = []
    for subject in SUBJECTS:
        parts.append(f"## {subject}")
        for path, method, operation in operations:
            if subject in operation["tags"]:
                parts += _operation(f"{method.upper()} {path}", operation)
    parts.append("## Types")
    for name, schema in sorted(document["components"]["schemas"].items()):
        rows = [(f"`{field}`", _type(one), _description(one)) for field, one in schema["properties"].items()]
        parts += [f"### {_short(name)}", schema.get("description", ""), table(("Field", "Type", "Meaning"), rows)]
    return "\n\n".join(filter(None, parts))


def _operation(request: str, operation: dict[str, Any]) -> Iterator[str]:
    yield from (f"### {operation['summary']}", f"`{request}`", operation["description"])
    rows = [
        (f"`{one['name']}`", one["in"], _default(one), _description(one))
        for one in operation["parameters"]
        if one["in"] != "path"
    ]
    if rows:
        yield table(("Parameter", "In", "Default", "Meaning"), rows)
    status, response = next(iter(operation["responses"].items()))
    body = f"Body: {_content(operation['requestBody'])}. " if "requestBody" in operation else ""
    yield f"{body}Response {status}: {_content(response) or 'no content'}."


def _description(field: dict[str, Any]) -> str:
    return " ".join(field.get("description", "").split())


def _default(parameter: dict[str, Any]) -> str:
    default = parameter["schema"].get("default")
    return "required" if parameter.get("required") else "" if default is None else f"`{default}`"


def _content(part: dict[str, Any]) -> str:
    return ", or ".join(f"{_type(one['schema'])} as `{media}`" for media, one in part.get("content", {}).items())


def _type(schema: dict[str, Any]) -> str:
    if "$ref" in schema:
        return f"`{_short(schema['$ref'].rpartition('/')[2])}`"
    if "enum" in schema:
        return " or ".join(f"`{json.dumps(value)}`" for value in schema["enum"])
    if choices := schema.get("oneOf") or schema.get("anyOf"):
        return " or ".join(map(_type, choices))
    return f"list of {_type(schema['items'])}" if "items" in schema else str(schema.get("type", "any value"))


def _short(name: str) -> str:
    """Shorten the name of a generic type, which contains the module of its argument."""
    return f"Page of {name.rpartition('.')[2].strip('_')}" if name.startswith("Page_") else name
