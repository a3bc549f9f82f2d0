"""Descriptions of configuration keys, for error messages, the example file and the manual."""

import inspect
import re
from typing import NamedTuple

import msgspec
from msgspec import inspect as types

from corgi.base.auth.providers import NAME_PATTERN
from corgi.base.batches.objects import LOCATION_PATTERN
from corgi.client.decoding import DECODER_LOCK

CLUSTER_ID_PATTERN = "^([0-9a-f]{32})?$"
_PATTERNS = {
    CLUSTER_ID_PATTERN: "32 lowercase hex digits",
    LOCATION_PATTERN: "an absolute path, or an s3://, gs:// or az:// URL",
    NAME_PATTERN: "1 to 32 lowercase letters, digits and hyphens",
}


class Key(NamedTuple):
    """A configuration key. ``default`` is ``msgspec.NODEFAULT`` if the key is required."""

    name: str
    default: object
    accepts: str
    description: str


def describe_keys(struct: type[msgspec.Struct]) -> dict[str, Key]:
    """Describe the fields of a struct from their types and the Attributes section of its docstring."""
    section = (inspect.getdoc(struct) or "").partition("Attributes:\n")[2]
    texts = dict(re.findall(r"^ {4}(\w+): (.*(?:\n {8}.*)*)", section, re.MULTILINE))
    with DECODER_LOCK:
        info = types.type_info(struct)
    assert isinstance(info, types.StructType)
    return {
        field.name: Key(field.name, field.default, _accepts(field.type), " ".join(texts.get(field.name, "").split()))
        for field in info.fields
    }


def _accepts(kind: types.Type) -> str:
    match kind:
        case types.UnionType(types=(first, *_)):
            return _accepts(first)
        case types.IntType(ge=lowest, le=highest):
            return f"an integer from {lowest} to {highest}"
        case types.FloatType(gt=lowest, le=highest):
            return f"a number above {lowest:g}, up to {highest:g}"
        case types.LiteralType(values=choices):
            return "one of " + ", ".join(map(repr, choices))
        case types.StrType(pattern=str(pattern)):
            return _PATTERNS[pattern]
        case types.StrType(max_length=int(limit)):
            return f"a string of at most {limit} characters"
        case types.StrType():
            return "a string"
        case types.BoolType():
            return "true or false"
        case types.VarTupleType(item_type=item, max_length=limit):
            return f"a list of at most {limit} {'tables' if isinstance(item, types.StructType) else 'strings'}"
    raise TypeError(f"no description for {kind}")
