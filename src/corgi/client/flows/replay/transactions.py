"""Refusing a step whose writes are still in an open transaction of Django or SQLAlchemy.

A wait or a later failure would roll them back, and no replay would repeat a step that is stored.
"""

import re
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from contextvars import ContextVar
from functools import cache
from importlib import import_module
from typing import Any
from weakref import WeakKeyDictionary, WeakSet, ref

from corgi.client.flows.replay.errors import StepError

_UNCHECKED = nullcontext()
_WRITE = re.compile(
    r"(\s|/\*.*?\*/|--[^\n]*\n)*(alter|call|copy|create|delete|drop|insert|merge|replace|truncate|update"
    r"|with\b.*\b(insert\s+into|delete\s+from|update\s+\S+\s+set))\b",
    re.IGNORECASE | re.DOTALL,
)


class UnreplayableError(StepError):
    """The function must not catch this: it would take the step for a failed one, although that has had effects."""


class Writes:
    """What one step, or the code of an attempt outside its steps, has begun in SQLAlchemy.

    Attributes:
        unattributed: The transaction of each write that one of its sessions has made in a thread without a context.
    """

    def __init__(self) -> None:
        self.sessions: WeakSet[Any] = WeakSet()
        self.transactions: set[Any] = set()
        self.unattributed: list[Any] = []


_writes: ContextVar[Writes | None] = ContextVar("corgi_writes", default=None)
_owners: WeakKeyDictionary[Any, Writes] = WeakKeyDictionary()  # of sessions, and of their connections


def watch_attempt() -> None:
    """Note the sessions that begin in this context, such as a hook's."""
    if "sqlalchemy" in sys.modules:
        _listen()
        _writes.set(Writes())


def sqlalchemy_committed(name: str) -> AbstractContextManager[None]:
    """Raise StepError if the block leaves statements uncommitted, or changes in a session."""
    return _sqlalchemy_committed(name) if "sqlalchemy" in sys.modules else _UNCHECKED


@contextmanager
def _sqlalchemy_committed(name: str) -> Iterator[None]:
    _listen()
    outer, own = _writes.get() or Writes(), Writes()
    before, earlier = _changed_objects(outer), len(outer.unattributed)
    marked = _writes.set(own)
    try:
        yield
    finally:
        _writes.reset(marked)
    transactions = [one() for one in (*own.transactions, *own.unattributed, *outer.unattributed[earlier:])]
    is_open = any(one is not None and one.is_active for one in transactions)
    if is_open or _changed_objects(own) or _changed_objects(outer) - before:
        raise _refusal(name, "SQLAlchemy")
    outer.sessions.update([session for session in own.sessions if session.in_transaction()])
    own.unattributed = outer.unattributed  # those sessions may serve later steps


@contextmanager
def django_committed(name: str) -> Iterator[None]:
    """Raise StepError if the block writes in a transaction that this thread has begun before."""
    databases = sys.modules.get("django.db")
    if databases is None or not import_module("django.conf").settings.configured:
        yield
        return
    written: set[Any] = set()

    def note(execute: Callable[..., Any], sql: object, parameters: object, many: bool, context: dict[str, Any]) -> Any:
        if _WRITE.match(str(sql)):
            written.add(context["connection"])
        return execute(sql, parameters, many, context)

    with ExitStack() as stack:
        for connection in filter(_has_transaction, databases.connections.all(initialized_only=True)):
            stack.enter_context(connection.execute_wrapper(note))
        yield
    if any(map(_has_transaction, written)):
        raise _refusal(name, "Django")


def _has_transaction(connection: Any) -> bool:
    return connection.connection is not None and (connection.in_atomic_block or not connection.autocommit)


def _changed_objects(writes: Writes) -> set[int]:
    changed = []
    for session in list(writes.sessions):
        changed += [*session.new, *session.deleted, *filter(session.is_modified, session.dirty)]
    return set(map(id, changed))


@cache
def _listen() -> None:
    def executed(connection: Any, _cursor: object, statement: str, *_: object) -> None:
        writes = _writes.get()
        owner = writes or _owners.get(connection)
        if owner is None or not _WRITE.match(statement) or connection._is_autocommit_isolation():
            return
        transactions = filter(None, [connection.get_transaction()])
        if writes is None:
            owner.unattributed += map(ref, transactions)
        else:
            writes.transactions.update(map(ref, transactions))

    def began(session: Any, _transaction: object) -> None:
        if (writes := _writes.get()) is not None:
            writes.sessions.add(session)
            _owners[session] = writes

    def connected(session: Any, _transaction: object, connection: Any) -> None:
        if (owner := _owners.get(session)) is not None:
            _owners[connection] = owner

    sqlalchemy = import_module("sqlalchemy")
    sqlalchemy.event.listen(sqlalchemy.Engine, "after_cursor_execute", executed)
    session_class = import_module("sqlalchemy.orm").Session
    sqlalchemy.event.listen(session_class, "after_transaction_create", began)
    sqlalchemy.event.listen(session_class, "after_begin", connected)


def _refusal(name: str, library: str) -> StepError:
    text = f"the writes of the step {name!r} are still in an open transaction of {library}, so it was not stored"
    return UnreplayableError(
        "invalid-step", text, hint="commit inside the step, or begin the transaction in app.around_step"
    )
