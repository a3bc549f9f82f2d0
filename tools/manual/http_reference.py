"""The HTTP reference, as Markdown, from the gateway's OpenAPI document."""

import inspect
import json
import pkgutil
from collections import Counter
from collections.abc import Iterator
from typing import Any

from corgi.gateway.api.routes import SUBJECTS
from corgi.gateway.app import api_schema
from tools.manual.markdown import Fields, anchor, definitions, names, table

JSON = "application/json"
PAGE = "Page_"  # the prefix of the schemas of a generic type, which is described once
PARAMETERS = ("Parameter", "In", "Default", "Meaning")
COMMON_USES_MIN = 3

Row = tuple[str, str, str, str]


def http(sdk_types: dict[str, str]) -> str:
    """Return the reference. ``sdk_types`` has the import paths of the types that the SDK reference describes."""
    document = api_schema()
    operations = [(path, method, one) for path, item in document["paths"].items() for method, one in item.items()]
    counts = Counter(row for _, _, operation in operations for row in _parameters(operation))
    frequent = [row for row, count in counts.most_common() if count >= COMMON_USES_MIN]
    common = sorted({row[0]: row for row in reversed(frequent)}.values())  # the most frequent meaning of each name
    parts = ["## Common parameters", table(PARAMETERS, common)]
    for subject in SUBJECTS:
        parts.append(f"## {subject}")
        for path, method, operation in operations:
            if subject in operation["tags"]:
                parts += _operation(f"{method.upper()} {path}", operation, common)
    parts.append("## Types")
    schemas = document["components"]["schemas"]
    page = next(schema for name, schema in schemas.items() if name.startswith(PAGE))
    types = {name: schema for name, schema in schemas.items() if not name.startswith(PAGE)}
    types["Page"] = page | {"properties": page["properties"] | {"items": page["properties"]["items"] | {"items": {}}}}
    described = Fields()
    for name, schema in sorted(types.items()):
        parts.append(f"### {name}")
        if name in sdk_types and _is_schema_of(schema, sdk_types[name]):
            parts.append(f"The SDK's [`{name}`](sdk.md#{anchor(name)}), with {names(schema['properties'])}.")
        else:
            parts += [schema.get("description", ""), *_fields(name, schema, described)]
    return "\n\n".join(filter(None, parts))


def _is_schema_of(schema: dict[str, Any], path: str) -> bool:
    """Return whether a schema describes this class, and not another one with its name."""
    summary = (inspect.getdoc(pkgutil.resolve_name(path)) or "").partition("\n")[0]
    return bool(summary) and schema.get("description", "").startswith(summary)


def _fields(name: str, schema: dict[str, Any], described: Fields) -> Iterator[str]:
    """Describe the fields of a type. Those without a description are only listed, by type."""
    fields = schema["properties"]
    rows = [(f"`{field}`", _type(one), _description(one)) for field, one in fields.items() if _description(one)]
    yield described.describe(name, ("Field", "Type", "Meaning"), rows)
    others: dict[str, list[str]] = {}
    for field, one in fields.items():
        if not _description(one):
            others.setdefault(_type(one), []).append(field)
    if others:
        listed = "; ".join(f"{names(group)} ({kind})" for kind, group in others.items())
        yield f"{'Further fields' if rows else 'Fields'}: {listed}."


def _parameters(operation: dict[str, Any]) -> list[Row]:
    return [
        (f"`{one['name']}`", "" if one["in"] == "query" else one["in"], _default(one), _description(one))
        for one in operation["parameters"]
        if one["in"] != "path"
    ]


def _operation(request: str, operation: dict[str, Any], common: list[Row]) -> Iterator[str]:
    yield from (f"### {operation['summary']}", f"`{request}`", operation["description"])
    rows = _parameters(operation)
    yield definitions(PARAMETERS, [row for row in rows if row not in common])
    if shared := [row[0] for row in rows if row in common]:
        yield f"[Common parameters](#common-parameters): {', '.join(shared)}."
    status, response = next(iter(operation["responses"].items()))
    body = f"Body: {_content(operation['requestBody'])}. " if "requestBody" in operation else ""
    yield f"{body}Response {status}: {_content(response) or 'no content'}."


def _description(field: dict[str, Any]) -> str:
    return " ".join(field.get("description", "").split())


def _default(parameter: dict[str, Any]) -> str:
    default = parameter["schema"].get("default")
    return "required" if parameter.get("required") else "" if default is None else f"`{default}`"


def _content(part: dict[str, Any]) -> str:
    content = part.get("content", {})
    if list(content) == [JSON]:
        return _type(content[JSON]["schema"])
    return ", or ".join(f"{_type(one['schema'])} as `{media}`" for media, one in content.items())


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
    return f"Page of {name.rpartition('.')[2].strip('_')}" if name.startswith(PAGE) else name
