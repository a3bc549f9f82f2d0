"""Generated from ``corgi.client.admin.users``. Do not edit; run ``make docs ARGS=--write``."""

import builtins

from corgi.client.admin.users import Token, TokenInfo
from corgi.client.admin.users import Tokens as AsyncTokens
from corgi.client.arguments import Duration
from corgi.client.blocking.loop_thread import LoopThread


class Tokens:
    """The synchronous form of `Tokens`."""

    def __init__(self, thread: LoopThread, tokens: AsyncTokens) -> None:
        self._thread = thread
        self._tokens = tokens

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
        """Create a token that logs in as a user.

        Args:
            user: The owner; by default the caller. Another user needs the permission to alter the cluster.
            expires: The lifetime, at most ten years. Without that permission, a token that is created with a token
                expires with it, and is revoked with it.
            topic: With ``key`` and ``group``, restricts the token to consuming that one queue.
            key: The queue's key, at most 255 bytes.
            group: The consumer group in which it consumes the queue.
            description: A note for ``list``.

        Raises:
            CorgiError: "unknown-user", "invalid-argument", "permission-denied" or "directory-full".
        """
        return self._thread.call(
            lambda: self._tokens.create(
                user, expires=expires, topic=topic, key=key, group=group, description=description
            )
        )

    def list(self, user: str | None = None) -> builtins.list[TokenInfo]:
        """Return the unexpired tokens of ``user``. By default, return all that the caller may see."""
        return self._thread.call(lambda: self._tokens.list(user))

    def revoke(self, token_id: str) -> None:
        """Revoke a token by its id, and close its connections. Raises CorgiError "unknown-token"."""
        self._thread.call(lambda: self._tokens.revoke(token_id))

    def confirm(self, user: str | None = None) -> None:
        """Accept the tokens and passwords of a restored backup.

        First repeat the revocations, removals of users and changes of passwords since it was taken.

        Args:
            user: Confirm only this user's tokens and password.

        Raises:
            CorgiError: "unknown-user"; "permission-denied" without the permission to alter the cluster.
        """
        self._thread.call(lambda: self._tokens.confirm(user))
