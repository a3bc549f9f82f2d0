"""The names in node certificates.

Generated names end with the cluster id, so a CA can serve several clusters without their nodes accepting each other.
"""

import re

NAME_MAX = 253  # the longest DNS name
_INVITED = re.compile(r"join-[0-9a-f]+\.([0-9a-f]{32})", re.ASCII)


def default_name(node: int, cluster: bytes) -> str:
    """Return the certificate name of a node for which no other name is configured or recorded."""
    return f"node-{node}.{cluster.hex()}"


def invited_name(unique: bytes, cluster: bytes) -> str:
    """Return a name for a node that has no id yet. ``unique`` is 8 random bytes."""
    return f"join-{unique.hex()}.{cluster.hex()}"


def is_invited_name(name: str, cluster: bytes) -> bool:
    """Return whether ``invited_name`` produced this name for this cluster."""
    match = _INVITED.fullmatch(name)
    return match is not None and match[1] == cluster.hex()
