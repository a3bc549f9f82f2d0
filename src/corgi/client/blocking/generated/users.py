"""Generated from ``corgi.client.admin.users``. Do not edit; run ``make docs ARGS=--write``."""

import builtins
from typing import Unpack

from corgi.client.admin.users import AuditEntry, Denial, Roles, UserInfo
from corgi.client.admin.users import Users as AsyncUsers
from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.pages import Page


class Users:
    """The synchronous form of `Users`."""

    def __init__(self, thread: LoopThread, users: AsyncUsers) -> None:
        self._thread = thread
        self._users = users

    def add(
        self,
        name: str,
        *,
        password: str | None = None,
        connections: int | None = None,
        bytes_per_s: int | None = None,
        **granted: Unpack[Roles],
    ) -> UserInfo:
        """Add a user.

        Args:
            name: The name to log in with, and the common name of the user's certificate.
            password: Without one, the user logs in by token or certificate.
            connections: The most connections to each node. A client has one.
            bytes_per_s: The most traffic on each node, in both directions together.
            **granted: The user's roles; see ``Roles``.

        Raises:
            CorgiError: "user-exists", "invalid-argument" or "permission-denied"; "namespace-in-use" if the user would
                take over consumer groups or open transactions from another user, and `groups` or `transactional_ids`
                do not name them.
        """
        return self._thread.call(
            lambda: self._users.add(
                name, password=password, connections=connections, bytes_per_s=bytes_per_s, **granted
            )
        )

    def remove(self, name: str) -> None:
        """Remove a user with its rules and tokens, and close its connections.

        Raises:
            CorgiError: "unknown-user" or "last-administrator".
        """
        self._thread.call(lambda: self._users.remove(name))

    def grant(self, name: str, **granted: Unpack[Roles]) -> UserInfo:
        """Give a user further roles. Raises CorgiError "unknown-user", or "namespace-in-use" as `add` does."""
        return self._thread.call(lambda: self._users.grant(name, **granted))

    def revoke(self, name: str, **revoked: Unpack[Roles]) -> UserInfo:
        """Take roles from a user, and end its streams that used them. Patterns must be given as they were granted.

        Raises:
            CorgiError: "unknown-user"; "last-administrator"; "invalid-argument" if the user has no such role.
        """
        return self._thread.call(lambda: self._users.revoke(name, **revoked))

    def set_password(self, name: str, password: str, *, keep_old: bool = False) -> None:
        """Replace a user's password, revoke its tokens and close its connections.

        If the user is the caller, this client continues with the new password.

        Args:
            name: The user.
            password: The new password.
            keep_old: Rotate without an interruption. Tokens and connections stay, and the current password is also
                accepted for 7 days, or until `drop_old_password`.

        Raises:
            CorgiError: "unknown-user"; "invalid-argument" if the caller would revoke the token that it is using, or
                with `keep_old` if the user already has an old password.
        """
        self._thread.call(lambda: self._users.set_password(name, password, keep_old=keep_old))

    def drop_old_password(self, name: str) -> None:
        """Stop accepting the password that `set_password` has kept, if there is one. Open connections stay.

        Raises:
            CorgiError: "unknown-user".
        """
        self._thread.call(lambda: self._users.drop_old_password(name))

    def lock_out(self, name: str) -> None:
        """Close the connections of a provider's subject, refuse its tokens and suspend its schedules, until `unlock`.

        Locking out the last administrator logs a warning. `corgi user recover` then restores access.

        Args:
            name: The subject, as `oidc:PROVIDER:user:SUBJECT`. It needs no entry of its own.

        Raises:
            CorgiError: "invalid-argument" for an unknown provider.
        """
        self._thread.call(lambda: self._users.lock_out(name))

    def unlock(self, name: str) -> None:
        """Undo `lock_out`."""
        self._thread.call(lambda: self._users.unlock(name))

    def set_quota(self, name: str, *, connections: int | None = None, bytes_per_s: int | None = None) -> UserInfo:
        """Change a user's quotas per node. None keeps a quota, and 0 removes it."""
        return self._thread.call(lambda: self._users.set_quota(name, connections=connections, bytes_per_s=bytes_per_s))

    def describe(self, name: str) -> UserInfo:
        """Return one user. Raises CorgiError "unknown-user"."""
        return self._thread.call(lambda: self._users.describe(name))

    def list(self) -> builtins.list[UserInfo]:
        """Return all users, ordered by name."""
        return self._thread.call(self._users.list)

    def import_file_users(self) -> builtins.list[UserInfo]:
        """Move the users and rules of the nodes' configuration into the directory, once. Return all users.

        The files are ignored afterwards. If they have no rules, their users become administrators, since they could do
        everything before.
        """
        return self._thread.call(self._users.import_file_users)

    def denials(self, limit: int = 100) -> builtins.list[Denial]:
        """Return the recent denials and failed logins of all connected nodes, newest first."""
        return self._thread.call(lambda: self._users.denials(limit))

    def audit(self, limit: int = 100) -> builtins.list[AuditEntry]:
        """Return the last administrative changes, newest first. Only an administrator may read them."""
        return self._thread.call(lambda: self._users.audit(limit))

    def audit_page(self, *, after: str | None = None, limit: int = 100) -> Page[AuditEntry]:
        """Return a page of `audit`.

        Args:
            after: The `next` of the previous page.
            limit: The maximum number of entries.
        """
        return self._thread.call(lambda: self._users.audit_page(after=after, limit=limit))
