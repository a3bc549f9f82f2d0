"""An app's stored outbox, through which its functions are submitted in database transactions."""

import inspect
from typing import Any, Protocol, Unpack, runtime_checkable

from corgi.base.errors import CorgiError
from corgi.client.results.options import OutboxJobOptions
from corgi.client.results.outbox_jobs import OutboxValue


@runtime_checkable
class Outbox(Protocol):
    """A stored outbox of SQLAlchemy or Django."""

    def submit(self, transaction: Any, topic: str, value: bytes | None, /, **options: Unpack[OutboxJobOptions]) -> Any:
        """Insert a job, and return its ID or a coroutine that does."""

    def _send(self, transaction: Any, value: OutboxValue, /) -> Any:
        """Insert a value for a job, or return a coroutine that does."""

    async def _drain(self, servers: str) -> None:
        """Send the committed rows to a test's cluster."""


def checked_outbox(outbox: object, *, is_async: bool, call: str = "submit_in") -> Outbox:
    """Return an app's outbox if it suits the call. Raises "invalid-argument"."""
    if not isinstance(outbox, Outbox):
        hint = "create the app with corgi.App(name, outbox=...)"
        raise CorgiError("invalid-argument", f"{call} needs a stored outbox, not {outbox!r:.100}", hint=hint)
    if inspect.iscoroutinefunction(outbox.submit) != is_async:
        path = call if call == "submit_in" else f"job(id).{call}"
        hint = f"call function.sync.{path}(...)" if is_async else f"call await function.{path}(...)"
        raise CorgiError("invalid-argument", f"this call does not suit a {type(outbox).__name__}", hint=hint)
    return outbox
