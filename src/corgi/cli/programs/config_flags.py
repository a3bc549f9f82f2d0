"""The flags of ``corgi server`` that set configuration keys, generated from the fields of ``ServerConfig``."""

import dataclasses
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
from cyclopts import Group, Parameter
from msgspec import inspect as types

from corgi.client.decoding import DECODER_LOCK
from corgi.server.config import ServerConfig
from corgi.server.config_keys import Key, describe_keys

_GROUP = Group("Configuration keys (flags override the file and the environment)", sort_key=2)


def flags_class(struct: type[msgspec.Struct]) -> type:
    """Return a dataclass with an optional flag for each key. Lists stay text until the configuration parses them."""
    integers = {field.name for field in msgspec.structs.fields(struct) if _is_integer(field.type)}
    fields = [
        (key.name, _annotation(key, integer=key.name in integers), None) for key in describe_keys(struct).values()
    ]
    return dataclasses.make_dataclass("ConfigFlags", fields, frozen=True, kw_only=True)


def _is_integer(annotation: Any) -> bool:
    with DECODER_LOCK:
        kind = types.type_info(annotation)
    return isinstance(kind.types[0] if isinstance(kind, types.UnionType) else kind, types.IntType)


def _annotation(key: Key, *, integer: bool) -> Any:
    parameter = Parameter(help=key.description, group=_GROUP, show_default=False)
    if integer:
        return Annotated[int | None, parameter]
    return Annotated[bool | None, parameter] if isinstance(key.default, bool) else Annotated[str | None, parameter]


if TYPE_CHECKING:

    class ConfigFlags:
        """One attribute per configuration key."""

else:
    ConfigFlags = flags_class(ServerConfig)

NO_FLAGS = ConfigFlags()
