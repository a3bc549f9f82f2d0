"""The records of `__audit`: one JSON object per administrative change. ``access.entries`` describes their fields."""

from collections.abc import Iterable
from datetime import UTC, datetime

import msgspec

from corgi.base.auth.access import Rule
from corgi.base.auth.directory import UNCHANGED, Edit, mechanism_of
from corgi.base.auth.policy import rule_of
from corgi.base.auth.roles import describe
from corgi.base.records import encode_batch
from corgi.broker.access.authority import Caller
from corgi.broker.access.entries import DETAIL_CHARACTERS_MAX, Entry, detail


def audit_batch(caller: Caller | None, entries: Iterable[Entry], now_ms: int) -> bytes:
    """Return the batch for these entries, or empty bytes if there are none. Without a caller, the node acted."""
    user, address = ("", "") if caller is None else (caller.principal.user, caller.address)
    outside = None if caller is None else caller.principal.outside
    person = {"person": outside.person} if outside is not None else {}
    records = [
        {
            "user": user,
            **person,
            "address": address,
            "action": action,
            "subject": subject,
            "detail": details[:DETAIL_CHARACTERS_MAX],
        }
        for action, subject, details in entries
    ]
    encoded = [msgspec.json.encode({"time_ms": now_ms, **record}) for record in records]
    return encode_batch([(None, value, (), now_ms) for value in encoded]) if encoded else b""


def entry_of(edit: Edit) -> Entry:
    """Describe an edit of the directory."""
    if edit.token is not None:
        token = edit.token
        scope = f"one queue of {token.topic}" if token.topic else None
        expires = datetime.fromtimestamp(token.expires_ms // 1000, UTC).isoformat()
        details = detail(user=token.user, expires=expires, scope=scope) if edit.action == "create-token" else ""
        return edit.action, token.id.hex(), details
    if edit.action in ("grant", "revoke"):
        by_user: dict[str, list[Rule]] = {}
        for record in edit.rules:
            by_user.setdefault(record.user, []).append(rule_of(record))
        details = "; ".join([", ".join(describe(user, rules)) for user, rules in by_user.items()])
        return edit.action, "; ".join(by_user)[:DETAIL_CHARACTERS_MAX], details
    details = detail(
        credentials=" ".join(map(mechanism_of, edit.credentials)) or None,
        admin=edit.admin,
        connections=None if edit.connections == UNCHANGED else edit.connections,
        bytes_per_s=None if edit.bytes_per_s == UNCHANGED else edit.bytes_per_s,
    )
    return edit.action, edit.user, details
