"""The records of the user directory: users, access rules and tokens, and the edits that change them.

The same structs are stored in the log and in snapshots, exchanged between nodes and sent by clients. Fields are only
ever added at the end. No record holds a password or a token, only values derived from them.
"""

from typing import Literal, override

import msgspec

USERS_MAX = 10_000
RULES_MAX = 20_000
TOKENS_MAX = 20_000  # unexpired tokens
USER_TOKENS_MAX = 15_000
RESERVED_TOKENS = 2_000  # the last part of the table, so that a few users cannot keep the others from logging in
RESERVED_USER_TOKENS_MAX = 20  # a user with this many tokens gets none from that part
REMOVALS_MAX = 10_000  # the oldest are forgotten; see ``Directory.forgotten``
SOURCES_MAX = 64  # of copied users; the one with the oldest version is forgotten
SHARED_RULES_MAX = 1_000  # rules from one source that belong to no copied user, such as those for everybody
COPIED_USERS_MAX = 100  # in one ``UserCopy``, like the next two
COPIED_REMOVALS_MAX = 10  # each takes a pass over all rules and tokens
COPIED_RULES_MAX = 250
OLD_PASSWORD_MS = 7 * 86_400_000  # how long the previous password is kept; replicas apply it, so it cannot change
TOKEN_ID_BYTES = 8
UNCHANGED = -1

Action = Literal[
    "add-user", "update-user", "remove-user", "put-credential", "drop-credential", "grant", "revoke", "create-token",
    "revoke-token", "end-sessions", "rotate-password", "drop-old-password", "confirm-tokens",
]  # fmt: skip


class Origin(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The cluster from which a standby copies users, named by its history, and a version of its directory."""

    source: str
    version: int


class UserRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A user. A quota of 0 means no limit.

    Attributes:
        credentials: In the text form of RFC 5803, one per mechanism.
        since: The directory's version at which an earlier user of this name was removed, or 0. Certificates and
            schedules from before then belong to that user.
        sessions_since: Connections that were opened before this version are no longer valid.
        origin: Where the user was last copied from, or None for a user of this cluster.
        old_credentials: Those of the previous password, during a rotation. Each has the salt of the current one of its
            mechanism, because a SCRAM exchange announces only one.
        old_until_ms: When those expire, or 0 if that is not decided yet.
        unconfirmed: It was restored from a backup, and its password may have been replaced since, or the user removed.
            The password is refused until confirmed.
    """

    name: str
    credentials: tuple[str, ...] = ()
    admin: bool = False
    connections: int = 0
    bytes_per_s: int = 0
    since: int = 0
    sessions_since: int = 0
    origin: Origin | None = None
    old_credentials: tuple[str, ...] = ()
    old_until_ms: int = 0
    unconfirmed: bool = False

    def follows(self, source: str) -> bool:
        """Return whether a user of the same name in ``source`` may replace this one."""
        return not self.admin if self.origin is None else self.origin.source == source

    @override
    def __repr__(self) -> str:
        return f"<user {self.name!r}>"  # keep the credentials out of logs


class RuleRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An access rule. ``operation`` and ``kind`` have Kafka's numbers; see ``auth.access.Rule``."""

    user: str
    allow: bool
    operation: int
    kind: int
    name: str
    prefix: bool = False

    @property
    def is_namespace(self) -> bool:
        """Whether the rule gives its user the names that start with the user's name and a dot."""
        return self.allow and self.prefix and self.name == f"{self.user}."


class Removal(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The directory's version at which a user was removed, and the resource types in which it had a namespace."""

    version: int
    namespaces: tuple[int, ...] = ()


class TokenRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A token.

    Attributes:
        digest: The SHA-256 of the token. Its first TOKEN_ID_BYTES are the token's public id.
        topic: With ``key``, the only queue that the token may consume. Empty if it has all of its owner's rights.
        group: The only consumer group in which it may consume that queue. A queue token without one is refused.
        parent: The id of the token that created this one. Revoking the parent revokes this one too.
        unconfirmed: It was restored from a backup, and may have been revoked since. It is refused until confirmed.
    """

    digest: bytes
    user: str
    expires_ms: int
    topic: str = ""
    key: bytes = b""
    group: str = ""
    description: str = ""
    parent: bytes = b""
    unconfirmed: bool = False

    @property
    def id(self) -> bytes:
        return self.digest[:TOKEN_ID_BYTES]


class Owner(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A user as of a version of the directory, which tells it from a later user of the same name.

    ``subject`` is the provider's subject who acted with that user's rights, from feature level 7.
    """

    user: str
    version: int
    subject: str = ""


class Edit(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One change of the directory. Each action reads only the fields that concern it.

    Attributes:
        credentials: The user's new credentials; empty keeps them. For "drop-credential", the names of mechanisms.
        admin: Whether the user is an administrator; None keeps the setting.
        connections: Like ``bytes_per_s``, a quota per node; UNCHANGED keeps it, and 0 removes it.
        token: The token to create. For "revoke-token", only the id in ``digest`` is read.
    """

    action: Action
    user: str = ""
    credentials: tuple[str, ...] = ()
    admin: bool | None = None
    connections: int = UNCHANGED
    bytes_per_s: int = UNCHANGED
    rules: tuple[RuleRecord, ...] = ()
    token: TokenRecord | None = None

    @override
    def __repr__(self) -> str:
        return f"<{self.action} {self.user!r}>"  # keep the credentials out of logs


class UserCopy(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Changes that bring a standby's directory closer to that of ``origin``.

    Attributes:
        users: Users to add or replace, as the source stores them.
        removed: Users to remove, or former users to remember, with the source's record of their removal.
    """

    origin: Origin
    users: tuple[UserRecord, ...] = ()
    removed: tuple[tuple[str, Removal], ...] = ()
    granted: tuple[RuleRecord, ...] = ()
    revoked: tuple[RuleRecord, ...] = ()


class Followed(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The newest version that was copied from a source, and the copied rules that belong to no copied user."""

    version: int = 0
    rules: tuple[RuleRecord, ...] = ()


class Directory(msgspec.Struct, frozen=True, array_like=True):
    """All users, rules and tokens. A change creates a new object, which shares the unchanged tables.

    Attributes:
        version: 0 before the first change. Afterwards at least the log time of the last change, so that it still grows
            after a cluster has lost the end of its log.
        secret: Random bytes, from which the decoy credentials of unknown users are derived.
        imported: The users and rules of the configuration files were imported, and no longer apply.
        restricts_anonymous: The imported files had rules, so Kafka listeners without a login keep enforcing rules.
        tokens: By id.
        removed: The former users by name, until the name is used again.
        forgotten: The version of the last removal that no longer fits in ``removed``. It stands in for all of those.
        followed: The clusters from which users were copied, by ``Origin.source``.
    """

    version: int = 0
    secret: bytes = b""
    imported: bool = False
    restricts_anonymous: bool = False
    users: dict[str, UserRecord] = {}
    rules: tuple[RuleRecord, ...] = ()
    tokens: dict[bytes, TokenRecord] = {}
    removed: dict[str, Removal] = {}
    forgotten: int = 0
    followed: dict[str, Followed] = {}

    @override
    def __repr__(self) -> str:
        return f"<directory, version {self.version}>"


EMPTY = Directory()


def mechanism_of(credential: str) -> str:
    """Return the SCRAM mechanism of a credential in text form."""
    return credential.partition("$")[0]


def salting_of(credential: str) -> str:
    """Return the public part of a credential in text form: its mechanism, iterations and salt."""
    return credential.rpartition("$")[0]
