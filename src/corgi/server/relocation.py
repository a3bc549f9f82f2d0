"""The address of a node that joined its cluster, and so has no entry in a configuration file.

The data folder remembers the last ``listen`` and the address given to others. A restart follows a changed ``listen``
only if those were equal, because otherwise the node is behind a name or port forwarding that may still be right.
"""

import contextlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from corgi.base.cluster.address import is_wildcard, parse_address
from corgi.server.joining import own_member, remembered
from corgi.server.runtime.durable import replace_file

ADDRESS_FILE = "address"


def relocated(values: Mapping[str, Any], advertise: str, *, save: bool = True) -> dict[str, Any]:
    """Return ``remembered(values)`` with the node's current address, which ``advertise`` overrides."""
    complete = remembered(values)
    if "members" in values or "members" not in complete:
        return complete
    path, node, listen = Path(str(values["data"]), ADDRESS_FILE), complete["node"], str(values.get("listen", ""))
    joined_at = next(member["address"] for member in complete["members"] if member["node"] == node)
    try:
        last_listen, last_address = path.read_text(encoding="utf-8").splitlines()
    except OSError, ValueError:
        last_listen, last_address = "", joined_at
    follows = listen and last_listen == last_address and not is_wildcard(parse_address(listen, what="listen").host)
    own = own_member(values, node, "", advertise or (listen if follows else last_address))
    if save and (listen, own["address"]) != (last_listen, last_address):
        with contextlib.suppress(OSError):  # a full disk must not stop the start
            replace_file(path, f"{listen}\n{own['address']}\n".encode())
    moved = {key: own[key] for key in ("address", "advertised", "kafka")}
    members = [member | moved if member["node"] == node else member for member in complete["members"]]
    return complete | {"members": members}
