"""Permission checks for handlers that learn a name only from stored state. All others are in ``users.table``."""

from __future__ import annotations

from corgi.auth.access import Kind, Operation
from corgi.base.ports import ClientSession


def permits(client: ClientSession, request: str, operation: Operation, kind: Kind, name: str) -> bool:
    """Return whether the client may perform the operation. A client without a caller is not restricted."""
    caller = getattr(client, "caller", None)
    return caller is None or bool(caller.permits(request, operation, kind, name))


def is_restricted(client: ClientSession) -> bool:
    """Return whether access rules are enforced on the client."""
    caller = getattr(client, "caller", None)
    return caller is not None and not caller.unfiltered
