"""``mq.users`` and ``mq.tokens`` of the synchronous client."""

from __future__ import annotations

import builtins
from typing import Unpack

from corgi.client import corgi as asynchronous
from corgi.client.admin.users import AuditEntry, Denial, Roles, Token, TokenInfo, UserInfo
from corgi.client.arguments import Duration
from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.pages import Page


class Users:
    """``mq.users``, as in the asynchronous client."""

    def __init__(self, thread: LoopThread, mq: asynchronous.Corgi) -> None:
        self._thread = thread
        self._users = mq.users

    def add(
        self,
        name: str,
        *,
        password: str | None = None,
        connections: int | None = None,
        bytes_per_s: int | None = None,
        **granted: Unpack[Roles],
    ) -> UserInfo:
        return self._thread.call(
            lambda: self._users.add(
                name, password=password, connections=connections, bytes_per_s=bytes_per_s, **granted
            )
        )

    def remove(self, name: str) -> None:
        self._thread.call(lambda: self._users.remove(name))

    def grant(self, name: str, **granted: Unpack[Roles]) -> UserInfo:
        return self._thread.call(lambda: self._users.grant(name, **granted))

    def revoke(self, name: str, **revoked: Unpack[Roles]) -> UserInfo:
        return self._thread.call(lambda: self._users.revoke(name, **revoked))

    def set_password(self, name: str, password: str, *, end_sessions: bool = False) -> None:
        self._thread.call(lambda: self._users.set_password(name, password, end_sessions=end_sessions))

    def set_quota(self, name: str, *, connections: int | None = None, bytes_per_s: int | None = None) -> UserInfo:
        return self._thread.call(lambda: self._users.set_quota(name, connections=connections, bytes_per_s=bytes_per_s))

    def describe(self, name: str) -> UserInfo:
        return self._thread.call(lambda: self._users.describe(name))

    def list(self) -> builtins.list[UserInfo]:
        return self._thread.call(self._users.list)

    def import_file_users(self) -> builtins.list[UserInfo]:
        return self._thread.call(self._users.import_file_users)

    def denials(self, limit: int = 100) -> builtins.list[Denial]:
        return self._thread.call(lambda: self._users.denials(limit))

    def audit(self, limit: int = 100) -> builtins.list[AuditEntry]:
        return self._thread.call(lambda: self._users.audit(limit))

    def audit_page(self, *, after: str | None = None, limit: int = 100) -> Page[AuditEntry]:
        return self._thread.call(lambda: self._users.audit_page(after=after, limit=limit))


class Tokens:
    """``mq.tokens``, as in the asynchronous client."""

    def __init__(self, thread: LoopThread, mq: asynchronous.Corgi) -> None:
        self._thread = thread
        self._tokens = mq.tokens

    def create(
        self,
        user: str | None = None,
        *,
        expires: Duration = "30d",
        topic: str | None = None,
        key: str | bytes | None = None,
        group: str | None = None,
        description: str = "",
    ) -> Token:
        return self._thread.call(
            lambda: self._tokens.create(
                user, expires=expires, topic=topic, key=key, group=group, description=description
            )
        )

    def list(self, user: str | None = None) -> builtins.list[TokenInfo]:
        return self._thread.call(lambda: self._tokens.list(user))

    def revoke(self, token_id: str) -> None:
        self._thread.call(lambda: self._tokens.revoke(token_id))
