"""The records of `__audit`: one JSON object per administrative change. No record contains a credential or a token."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import msgspec

from corgi.auth.access import Rule
from corgi.auth.policy import rule_of
from corgi.auth.roles import describe
from corgi.base.directory import UNCHANGED, Edit, mechanism_of
from corgi.base.records import encode_batch
from corgi.broker.users.authority import Caller

DETAIL_CHARACTERS_MAX = 2_000
_OMITTED = frozenset({"timeout_ms", "digest"})  # fields of requests

Entry = tuple[str, str, str]  # action, subject, detail


def audit_batch(caller: Caller | None, entries: Iterable[Entry], now_ms: int) -> bytes:
    """Return the batch for these entries, or empty bytes if there are none. Without a caller, the node acted."""
    user, address = ("", "") if caller is None else (caller.principal.user, caller.address)
    records = [
        {
            "user": user,
            "address": address,
            "action": action,
            "subject": subject,
            "detail": detail[:DETAIL_CHARACTERS_MAX],
        }
        for action, subject, detail in entries
    ]
    encoded = [msgspec.json.encode({"time_ms": now_ms, **record}) for record in records]
    return encode_batch([(None, value, (), now_ms) for value in encoded]) if encoded else b""


def entry_of(edit: Edit) -> Entry:
    """Describe an edit of the directory."""
    if edit.token is not None:
        token = edit.token
        scope = f", one queue of {token.topic}" if token.topic else ""
        detail = f"user {token.user}, until {token.expires_ms}{scope}" if edit.action == "create-token" else ""
        return edit.action, token.id.hex(), detail
    if edit.action in ("grant", "revoke"):
        by_user: dict[str, list[Rule]] = {}
        for record in edit.rules:
            by_user.setdefault(record.user, []).append(rule_of(record))
        detail = "; ".join([", ".join(describe(user, rules)) for user, rules in by_user.items()])
        return edit.action, "; ".join(by_user)[:DETAIL_CHARACTERS_MAX], detail
    settings = {
        "credentials": " ".join(map(mechanism_of, edit.credentials)) or None,
        "admin": edit.admin,
        "connections": None if edit.connections == UNCHANGED else edit.connections,
        "bytes_per_s": None if edit.bytes_per_s == UNCHANGED else edit.bytes_per_s,
    }
    return edit.action, edit.user, ", ".join([f"{key}={one}" for key, one in settings.items() if one is not None])


def entry_of_request(request: Any, subject: str) -> Entry:
    """Describe a native request. ``subject`` is the name of one of its fields, or empty."""
    fields = msgspec.structs.asdict(request)
    detail = ", ".join([f"{key}={one!r}" for key, one in fields.items() if key != subject and key not in _OMITTED])
    return type(request).__name__, str(fields.get(subject, "")), detail
