"""Permission checks that need stored state, or apply without authentication. All others are declared."""

from corgi.base.auth.access import Kind, Operation
from corgi.base.errors import CorgiError
from corgi.base.ids import DELAY, SYSTEM_TOPIC_NAMES, TRANSACTIONS, TopicId
from corgi.base.ports import ClientSession


def permits(client: ClientSession, request: str, operation: Operation, kind: Kind, name: str) -> bool:
    """Return whether the client may perform the operation. A client without a caller is not restricted."""
    caller = getattr(client, "caller", None)
    return caller is None or bool(caller.permits(request, operation, kind, name))


def is_restricted(client: ClientSession) -> bool:
    """Return whether access rules are enforced on the client."""
    caller = getattr(client, "caller", None)
    return caller is not None and not caller.unfiltered


def check_readable(client: ClientSession, topic: TopicId) -> None:
    """Raise CorgiError "permission-denied" for a system topic with unpublished messages, except to an administrator.

    Unlike the access rules, this applies even where authentication is off.
    """
    if topic in (DELAY, TRANSACTIONS) and not getattr(getattr(client, "caller", None), "admin", False):
        raise CorgiError(
            "permission-denied",
            f"only an administrator may read {SYSTEM_TOPIC_NAMES[topic]}, which holds unpublished messages",
        )
