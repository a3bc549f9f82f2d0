"""Configuration values given as text: environment variables and command-line flags.

Both are derived from the fields of the configuration struct, so a new key needs no code here. An empty value is an
error, and so is a variable that resembles a key. Others only cause a warning, because platforms set some.
"""

import difflib
import re
from collections.abc import Mapping
from typing import Any

import msgspec
from msgspec import inspect as types

from corgi.base.errors import CorgiError
from corgi.client.decoding import DECODER_LOCK
from corgi.server.config_keys import describe_keys

ENVIRONMENT_PREFIX = "CORGI_"
DIGITS_MAX = 9  # of a node id, checked before conversion

# Variables that are read by clients or by the command line, not by nodes.
CLIENT_VARIABLES = frozenset(
    {
        "CORGI_CA_FILE",
        "CORGI_CERT_FILE",
        "CORGI_KEY_FILE",
        "CORGI_SERVER_NAME",
        "CORGI_TLS",
        "CORGI_CLUSTER",
        "CORGI_CLUSTERS",
        "CORGI_FROM_PASSWORD",
        "CORGI_PASSWORD",
        "CORGI_PROFILE",
        "CORGI_PROVIDER_TIMEOUT",
        "CORGI_SCHEMA_REGISTRY",
        "CORGI_SIGN_IN_AUDIENCE",
        "CORGI_SIGN_IN_CA_FILE",
        "CORGI_SIGN_IN_CLIENT_ID",
        "CORGI_SIGN_IN_CLIENT_SECRET_FILE",
        "CORGI_SIGN_IN_ISSUER",
        "CORGI_SIGN_IN_REDIRECT_URI",
        "CORGI_SIGN_IN_SCOPE",
        "CORGI_TOKEN",
        "CORGI_TOKEN_AUDIENCE",
        "CORGI_TOKEN_FILE",
        "CORGI_TOKEN_SCOPE",
        "CORGI_TOKEN_URL",
        "CORGI_TRACEBACK",
        "CORGI_USER",
    }
)

# Keys whose values must not appear in errors, logs or support bundles.
SECRET_KEYS = frozenset({"users", "acls", "first_admin_credentials"})

# Keys for which releases 0.1.0 and 0.2.0 accepted an empty value, meaning "unset". No key may be added.
MAY_BE_EMPTY = frozenset(
    {
        "cluster_id",
        "cluster_name",
        "kafka_listen",
        "kafka_mechanisms",
        "kafka_security",
        "listen_without_authentication",
        "members",
        "metrics_listen",
    }
)

_SIMILARITY_MIN = 0.85
_SECURITY_NAME = re.compile(r"(tls|auth|authentication|first_admin)(_|$)")  # refused even if it resembles no key
_SERVICE_LINK = re.compile(r"(^|_)(service_host|service_port(_\w+)?|port(_\d+_\w+)?)$")  # set by Kubernetes and Docker
_BOOLEANS = {"true": True, "1": True, "yes": True, "on": True, "false": False, "0": False, "no": False, "off": False}


def flag_of(key: str) -> str:
    """Return the command-line flag of a configuration key."""
    return "--" + key.replace("_", "-")


def from_environment(struct: type[msgspec.Struct], environment: Mapping[str, str]) -> tuple[dict[str, Any], list[str]]:
    """Return the values of the CORGI_* variables, and a warning for each variable that is not a key.

    Raises CorgiError "invalid-configuration" for an invalid value or a misspelled key.
    """
    values: dict[str, Any] = {}
    warnings: list[str] = []
    keys = struct.__struct_fields__
    for variable, text in sorted(environment.items()):
        if not variable.startswith(ENVIRONMENT_PREFIX) or variable in CLIENT_VARIABLES:
            continue
        key = variable.removeprefix(ENVIRONMENT_PREFIX).lower()
        if key in keys:
            values[key] = _parse(struct, key, text, f"the variable {variable}")
        else:
            warnings.append(_check_unknown(variable, key, keys))
    return values, warnings


def from_flags(struct: type[msgspec.Struct], flags: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values of the flags that were given. Text is parsed exactly as in the environment."""
    return {
        key: _parse(struct, key, value, flag_of(key)) if isinstance(value, str) else value
        for key, value in flags.items()
        if value is not None
    }


def refuse_if_empty(key: str, value: object, source: str) -> None:
    """Refuse a blank string, which usually comes from an unset shell or template variable."""
    if isinstance(value, str) and not value.strip() and key not in MAY_BE_EMPTY:
        raise _refuse(f"{source} is empty", hint="give it a value, or remove it to use the default")


def parse_members(text: str) -> list[dict[str, Any]]:
    """Parse the one-line form of ``members``: ``1=host:port,2=host:port/label``."""
    members: list[dict[str, Any]] = []
    for part in _split(text):
        number, equals, rest = part.partition("=")
        number = number.strip()
        if not equals or not (number.isascii() and number.isdigit() and len(number) <= DIGITS_MAX):
            raise _refuse(f"members: {part[:200]!r} is not NODE=HOST:PORT or NODE=HOST:PORT/LABEL")
        address, _, label = rest.partition("/")
        members.append({"node": int(number), "address": address.strip(), "label": label.strip()})
    return members


def _parse(struct: type[msgspec.Struct], key: str, text: str, source: str) -> Any:
    """Convert text to the value that the key would have in a TOML file."""
    refuse_if_empty(key, text, source)
    annotation = next(field.type for field in msgspec.structs.fields(struct) if field.name == key)
    with DECODER_LOCK:
        kind = types.type_info(annotation)
    if isinstance(kind, types.UnionType):
        kind = kind.types[0]
    try:
        if isinstance(kind, types.BoolType):
            return _BOOLEANS[text.strip().lower()]
        if isinstance(kind, types.VarTupleType):
            return _parse_list(key, kind, text)
        with DECODER_LOCK:
            return msgspec.convert(text, annotation, strict=False)
    except msgspec.DecodeError, KeyError, RecursionError, UnicodeError:
        shown = source if key in SECRET_KEYS else f"{source} = {text!r}"
        form = ", written as a JSON array" if isinstance(kind, types.VarTupleType) else ""
        raise _refuse(f"{shown}: expected {describe_keys(struct)[key].accepts}{form}") from None


def _parse_list(key: str, kind: types.VarTupleType, text: str) -> list[Any]:
    """Parse a JSON array. Strings and members may also be separated by commas. Entries are validated later."""
    if not text.lstrip().startswith("["):
        if key == "members":
            return parse_members(text)
        if not isinstance(kind.item_type, types.StructType):
            return _split(text)
    return msgspec.json.decode(text, type=list)


def _split(text: str) -> list[str]:
    return [part for piece in text.split(",") if (part := piece.strip())]


def _check_unknown(variable: str, key: str, keys: tuple[str, ...]) -> str:
    """Return the warning for an unknown variable. Refuse it if it resembles a key, or concerns security."""
    what = f"the variable {variable} is not a configuration key"
    if _SERVICE_LINK.search(key):
        return f"{what} and is ignored"
    similar = difflib.get_close_matches(key, keys, n=1, cutoff=_SIMILARITY_MIN)
    similar = similar or [known for known in keys if sorted(known) == sorted(key)]  # swapped letters in a short key
    if similar:
        raise _refuse(what, hint=f"did you mean {ENVIRONMENT_PREFIX}{similar[0].upper()}? If not, unset the variable")
    if _SECURITY_NAME.match(key):
        raise _refuse(what, hint="unset the variable; corgi server --help lists the keys")
    return f"{what} and is ignored"


def _refuse(message: str, *, hint: str = "") -> CorgiError:
    return CorgiError("invalid-configuration", message, hint=hint)
