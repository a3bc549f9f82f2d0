"""The private attributes of SQLAlchemy that the outboxes use."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from operator import attrgetter
from typing import Any

from sqlalchemy import event
from sqlalchemy.orm import InstanceState, Session, UOWTransaction, scoped_session

from corgi.contrib.private.checks import require

State = InstanceState[Any]
Selection = Callable[[Session], set[State]]
Closure = Callable[[Session, set[State]], set[State]]  # adds the objects that must wait with the given ones
TESTED = "2.0.30 to 2.1"


def check() -> None:
    """Raise CorgiError "unsupported-version" if an attribute of ``Session`` is missing."""
    session = Session()
    require("SQLAlchemy", session, "_autoflush", "_flushing", "_new", "_deleted", tested=TESTED)
    require("SQLAlchemy", session.identity_map, "_modified", tested=TESTED)
    require("SQLAlchemy", session.dispatch.after_commit, "for_modify", tested=TESTED)
    require("SQLAlchemy", session.begin(), "_connections", tested=TESTED)


def commit_with_connection(session: Session) -> None:
    """Commit a session that has joined its connection's transaction, and that transaction before ``after_commit``."""
    session.connection()
    joined: Any = session.get_transaction()
    for bind, (connection, transaction, _, closes) in joined._connections.items():
        joined._connections[bind] = connection, transaction, True, closes
    session.commit()


@contextmanager
def without_after_commit(session: Session) -> Iterator[None]:
    """Call no ``after_commit`` handler during the block. Handlers can still be added and removed."""
    dispatch: Any = session.dispatch
    handlers = dispatch.after_commit.for_modify(dispatch)
    dispatch.after_commit = _Muted(handlers)
    try:
        yield
    finally:
        dispatch.after_commit = handlers


class _Muted:
    def __init__(self, handlers: object) -> None:
        self.handlers = handlers

    def __call__(self, _session: Session) -> None:
        pass

    def __getattr__(self, name: str) -> Any:
        return getattr(self.handlers, name)


def autoflush(session: Session | scoped_session[Any], unfinished: Selection, held_back: Closure) -> None:
    """Flush a session if a query would: unless autoflush is off, or the caller is an event handler of a flush.

    If it has ``unfinished`` objects, those of ``held_back`` are left for a later flush. They are hidden from the
    application's ``before_flush`` handlers too, because one that saw an object twice could publish for it twice.
    """
    given: Session = session() if isinstance(session, scoped_session) else session
    if not hasattr(given, "_autoflush"):  # an application's wrapper needs only ``connection`` and ``commit``
        return
    current = getattr(given._autoflush, "__self__", None)  # the session behind a proxy
    with ExitStack() as listeners:
        if isinstance(current, Session) and current.autoflush and not current._flushing and unfinished(current):
            _Hidden(current, held_back).begin(listeners)
        given._autoflush()


class _Hidden:
    """Objects that are taken out of a session's lists of changes during one flush.

    ``Session.flush(objects)`` would not do: it is deprecated, and also writes the children of those objects.
    """

    def __init__(self, session: Session, select: Closure) -> None:
        self.session = session
        self.select = select
        self.held: set[State] = set()
        self.new: dict[State, object] = {}
        self.deleted: dict[State, object] = {}
        self.modified: set[State] = set()

    def begin(self, listeners: ExitStack) -> None:
        """Hide the objects now. Restore them when ``listeners`` closes, or for a rollback."""
        for name, listener in (("before_flush", self.after_handlers), ("after_rollback", self.restore)):
            event.listen(self.session, name, listener)
            listeners.callback(event.remove, self.session, name, listener)
        listeners.callback(self.restore, self.session)
        self.hide(self.session)

    def hide(self, session: Session) -> None:
        held = self.held = self.select(session, self.held)
        pending = sorted(held & session._new.keys(), key=attrgetter("insert_order"))
        self.new = {state: session._new.pop(state) for state in pending}
        self.deleted = {state: session._deleted.pop(state) for state in held & session._deleted.keys()}
        self.modified = held & session.identity_map._modified
        session.identity_map._modified.difference_update(held)

    def after_handlers(self, session: Session, flush: UOWTransaction, _objects: object) -> None:
        """Select again, because the application's handlers may have added dependants."""
        self.restore(session)
        self.hide(session)
        held = self.held
        register = flush.register_object

        def register_unless_held(state: State, *arguments: Any, **options: Any) -> bool:
            return state not in held and register(state, *arguments, **options)

        vars(flush)["register_object"] = register_unless_held  # a parent registers its children

    def restore(self, session: Session) -> None:
        for state, instance in self.new.items():
            session._new[state] = instance
            state.insert_order = len(session._new)
        session._deleted.update(self.deleted)
        session.identity_map._modified.update(self.modified)
        self.new = {}
        self.deleted = {}
        self.modified = set()
