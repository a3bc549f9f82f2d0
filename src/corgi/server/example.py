"""The example configuration file: every key with its description and default, and a new cluster id."""

import json
import secrets
import textwrap

from corgi.base.cluster.address import LOOPBACK, NATIVE_PORT
from corgi.base.limits import GROUPS_DEFAULT, MEMORY_GROUPS_DEFAULT
from corgi.server.config import UNSAFE_PHRASE, Member, ServerConfig
from corgi.server.config_keys import describe_keys
from corgi.server.config_sources import MAY_BE_EMPTY

_HEADER = """\
# One node of a Corgi cluster. Save this file as node-1.toml. For the other nodes, copy it and change
# node, data and listen.
#   First start:   corgi server --config node-1.toml --bootstrap
#   Later starts:  corgi server --config node-1.toml
# Every key can also be set in the environment (CORGI_LOG_LEVEL=debug) or by a flag (--log-level debug)."""

_COMMENTED_OUT = {
    "listen_without_authentication": f'listen_without_authentication = "{UNSAFE_PHRASE}"',
    "users": '[[users]]\nname = "alice"\ncredentials = ["SCRAM-SHA-256$15000:…$…:…"]',
    "acls": '[[acls]]\nuser = "alice"\noperations = ["read", "write"]\nresource = "topic"\n'
    'name = "orders."\npattern = "prefixed"',
    "identity_providers": '[[identity_providers]]\nname = "corp"\nissuer = "https://login.example.com/realms/corp"\n'
    'audiences = ["corgi"]',
}
# These are last in the file, because TOML tables capture the keys after them.
_TABLES = ("users", "acls", "identity_providers", "members")


def example_config() -> str:
    """Return a TOML configuration for the first of three local nodes. It loads without changes."""
    values = {
        "node": 1,
        "data": "./corgi-1",
        "cluster_id": new_cluster_id(),
        "cluster_name": "example",
        "groups": GROUPS_DEFAULT,
        "memory_groups": MEMORY_GROUPS_DEFAULT,
    }
    keys = describe_keys(ServerConfig)
    sections = [_HEADER]
    for name in (*(name for name in keys if name not in _TABLES), *_TABLES):
        if name == "members":
            setting = _members()
        elif name in _COMMENTED_OUT:
            setting = textwrap.indent(_COMMENTED_OUT[name], "# ")
        elif name not in values and name not in MAY_BE_EMPTY and keys[name].default in (None, "", ()):
            setting = f"# {name} = {'[]' if keys[name].default == () else '…'}"
        else:
            setting = f"{name} = {json.dumps(values.get(name, keys[name].default))}"
        sections.append(f"{_comment(keys[name].description)}\n{setting}")
    return "\n\n".join(sections) + "\n"


def new_cluster_id() -> str:
    """Return 32 random hex digits."""
    return secrets.token_hex(16)


def _members() -> str:
    fields = [_comment(f"{key.name}: {key.description}") for key in describe_keys(Member).values()]
    entries = [
        f'[[members]]\nnode = {node}\naddress = "{LOOPBACK}:{NATIVE_PORT + node - 1}"\nlabel = "host-{letter}"'
        for node, letter in enumerate("abc", start=1)
    ]
    return "\n".join(fields) + "\n" + "\n\n".join(entries)


def _comment(text: str) -> str:
    return textwrap.fill(text, width=100, initial_indent="# ", subsequent_indent="# ", break_on_hyphens=False)
