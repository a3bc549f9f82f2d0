"""The private attributes of SQLAlchemy that the outboxes use."""

from __future__ import annotations

from typing import Any

from sqlalchemy.orm import Session, scoped_session

from corgi.contrib.private.checks import require


def check() -> None:
    """Raise CorgiError "unsupported-version" if an attribute of ``Session`` is missing."""
    require("SQLAlchemy", Session, "_autoflush", tested="2.0.30 to 2.1")


def autoflush(session: Session | scoped_session[Any]) -> None:
    """Flush a session if a query would: unless autoflush is off, or the caller is an event handler of a flush."""
    current: Session = session() if isinstance(session, scoped_session) else session
    if hasattr(current, "_autoflush"):  # an application's wrapper needs only ``connection`` and ``commit``
        current._autoflush()
