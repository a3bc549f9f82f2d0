"""``mq.users``, ``mq.tokens`` and ``mq.whoami``. Passwords and tokens are hashed here, and never sent to be stored."""

import asyncio
import builtins
import dataclasses
import logging
import secrets
from collections.abc import Iterable, Sequence
from typing import TypedDict, Unpack, override

import msgspec

from corgi.base.auth.directory import TOKEN_ID_BYTES, UNCHANGED, Edit, RuleRecord, TokenRecord
from corgi.base.errors import CorgiError
from corgi.base.ids import AUDIT_NAME
from corgi.client.arguments import Duration, between, seconds
from corgi.client.topics.api import Topics
from corgi.client.transport.direct_lines import may_have_connection_quota
from corgi.client.transport.requests import ask_each_node, ask_for
from corgi.client.transport.shell import Shell
from corgi.client.transport.write_calls import write_call
from corgi.wire import user_messages as u
lazy from corgi.base.auth import roles
lazy from corgi.base.auth.access import Kind, Operation, Rule
lazy from corgi.base.auth.credentials import Salting, new_credentials
lazy from corgi.base.auth.policy import record_of, rule_of
lazy from corgi.base.auth.providers import is_subject, lockout_of
lazy from corgi.base.auth.security import check_user_name
lazy from corgi.base.auth.tokens import SECRET_BYTES, digest_of, token_text
lazy from corgi.client.admin.namespaces import check_takeover
lazy from corgi.client.consume.replay import replay
lazy from corgi.client.pages import Page, cursor_of, numbers_in

LIMIT_MAX = 100_000
_QUOTA_MAX = 2**40

logger = logging.getLogger("corgi.client")


class Roles(TypedDict, total=False):
    """The roles to grant or revoke. Each pattern is a name, a prefix with ``*`` at its end, or ``*`` alone.

    Attributes:
        admin: May do everything, including reading system topics and taking backups.
        monitor: May describe the cluster and all topics, consumer groups and transactions, but read no message.
        publish: Topics to publish to and create. Granting it also grants the transactional names NAME and NAME.*.
        consume: Topics to read, with their retry and dead-letter topics. Granting it also grants the consumer groups
            NAME and NAME.*. Both namespaces exclude those of other users, such as NAME.eu.
        groups: Further consumer groups.
        view_jobs: Consumer groups whose jobs it may view but not change, in the topics that it may read.
        transactional_ids: Further transactional names, and producer names of prepared messages.
    """

    admin: bool
    monitor: bool
    publish: str | Iterable[str]
    consume: str | Iterable[str]
    groups: str | Iterable[str]
    view_jobs: str | Iterable[str]
    transactional_ids: str | Iterable[str]


class Permission(msgspec.Struct, frozen=True):
    """An access rule, with the operations and resource types of Kafka's ACLs in lower case."""

    operation: str
    resource: str
    name: str
    prefix: bool
    allow: bool


class UserInfo(msgspec.Struct, frozen=True):
    """A user.

    Attributes:
        mechanisms: The SCRAM mechanisms of its password. Without any, it logs in by token or certificate.
        source: "directory", or "file" for a user of the node's configuration.
        roles: Its permissions in short form, such as "consume orders.*".
        connections: Like ``bytes_per_s``, its quota on each node, or None.
        has_old_password: Whether its previous password is still accepted.
    """

    name: str
    admin: bool
    mechanisms: tuple[str, ...]
    source: str
    permissions: tuple[Permission, ...]
    roles: tuple[str, ...]
    connections: int | None
    bytes_per_s: int | None
    has_old_password: bool = False


class TokenInfo(msgspec.Struct, frozen=True):
    """A token without its secret. ``topic``, ``key`` and ``group`` are None unless it is restricted to one queue.

    ``unconfirmed`` is set for a token from a restored backup, which is refused until ``mq.tokens.confirm``.
    """

    id: str
    user: str
    expires_ms: int
    topic: str | None
    key: bytes | None
    group: str | None
    description: str
    unconfirmed: bool


class Token(TokenInfo, frozen=True):
    """A new token. The cluster stores only a hash, so ``secret`` cannot be shown again."""

    secret: str

    @override
    def __repr__(self) -> str:
        return f"<token {self.id} of {self.user!r}>"


class Claim(msgspec.Struct, frozen=True):
    """The subject or one group in a provider's access token, and the roles that it gives.

    Attributes:
        claim: The claim and its value, such as `groups = "ops"`.
        user: The name to grant roles to.
    """

    claim: str
    user: str
    roles: tuple[str, ...]


class Identity(msgspec.Struct, frozen=True):
    """The user of a client.

    Attributes:
        user: "ANONYMOUS" without a login.
        method: "none", "password", "token", "certificate", "recovery" or "provider".
        enforced: False if the node allows everything, whatever the permissions.
        person: The name in a provider's access token.
        claims: The origins of the roles, after a login with a provider's access token.
    """

    user: str
    method: str
    admin: bool
    enforced: bool
    token: TokenInfo | None
    permissions: tuple[Permission, ...]
    roles: tuple[str, ...]
    person: str = ""
    claims: tuple[Claim, ...] = ()


class Denial(msgspec.Struct, frozen=True):
    """``count`` equal denials on one node, the last at ``time_ms``.

    A failed login has the operation "login", and its reason in ``name``. ``enforced`` is False if the request was
    allowed anyway, because the listener only audits.
    """

    time_ms: int
    node: int
    user: str
    address: str
    request: str
    operation: str
    resource: str
    name: str
    count: int
    enforced: bool


class AuditEntry(msgspec.Struct, frozen=True):
    """An administrative change by ``user``, who connected from ``address``. An action is like "create-topic".

    ``person`` is the name in the access token, if the user came from an identity provider.
    """

    time_ms: int
    user: str
    address: str
    action: str
    subject: str
    detail: str
    person: str = ""


_decode_audit_entry = msgspec.json.Decoder(AuditEntry).decode


class Users:
    """Administration of users and their permissions, available as ``mq.users``.

    Changes need the permission to alter the cluster. A change returns once every connected node enforces it.
    """

    def __init__(self, shell: Shell) -> None:
        self._shell = shell

    @write_call
    async def add(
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
        rules = await self._granted(_name(name), granted)
        credentials = () if password is None else await _credentials(password)
        edit = Edit("add-user", name, credentials, bool(granted.get("admin")), *_quotas(connections, bytes_per_s))
        await _change(self._shell, edit, *_rule_edits("grant", rules), ok_if_repeated="user-exists")
        return await self._describe(name, warns=True)

    @write_call
    async def remove(self, name: str) -> None:
        """Remove a user with its rules and tokens, and close its connections.

        Raises:
            CorgiError: "unknown-user" or "last-administrator".
        """
        await _change(self._shell, Edit("remove-user", _name(name)), ok_if_repeated="unknown-user")

    @write_call
    async def grant(self, name: str, **granted: Unpack[Roles]) -> UserInfo:
        """Give a user further roles. Raises CorgiError "unknown-user", or "namespace-in-use" as `add` does."""
        rules = await self._granted(_name(name), granted)
        edit = Edit("update-user", name, admin=True if granted.get("admin") else None)
        await _change(self._shell, edit, *_rule_edits("grant", rules))
        return await self._describe(name, warns=True)

    @write_call
    async def revoke(self, name: str, **revoked: Unpack[Roles]) -> UserInfo:
        """Take roles from a user, and end its streams that used them. Patterns must be given as they were granted.

        Raises:
            CorgiError: "unknown-user"; "last-administrator"; "invalid-argument" if the user has no such role.
        """
        rules, user = _rules(_name(name), revoked, own=False), await self.describe(name)
        allowed = {(one.resource, one.name, one.prefix) for one in user.permissions if one.allow}
        for rule in rules:
            if (rule.kind.name.lower(), rule.name, rule.prefix) not in allowed:
                has = ", ".join(user.roles) or "none"
                text = f"{name!r} has no rule for the {rule.kind.name.lower()} {roles.pattern_of(rule)!r}"
                raise CorgiError("invalid-argument", text, hint=f"revoke a pattern as it was granted; its roles: {has}")
        edit = Edit("update-user", name, admin=False if revoked.get("admin") else None)
        await _change(self._shell, edit, *_rule_edits("revoke", rules))
        return await self.describe(name)

    @write_call
    async def set_password(self, name: str, password: str, *, keep_old: bool = False) -> None:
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
        if keep_old:
            edits = [Edit("rotate-password", name, await _credentials(password, await self._saltings(_name(name))))]
        else:
            edits = [Edit("update-user", _name(name), await _credentials(password)), Edit("end-sessions", name)]
        credentials = self._shell.core.credentials
        before = credentials.options
        if not keep_old and credentials.user == name:
            if before.token:
                text = f"changing the password of {name!r} would revoke the token of this client"
                raise CorgiError("invalid-argument", text, hint="log in with a password or a certificate")
            credentials.options = dataclasses.replace(before, password=password) if before.user else before
        try:
            await _change(self._shell, *edits)
        except CorgiError:
            credentials.options = before
            raise

    @write_call
    async def drop_old_password(self, name: str) -> None:
        """Stop accepting the password that `set_password` has kept, if there is one. Open connections stay.

        Raises:
            CorgiError: "unknown-user".
        """
        await _change(self._shell, Edit("drop-old-password", _name(name)))

    @write_call
    async def lock_out(self, name: str) -> None:
        """Close the connections of a provider's subject, refuse its tokens and suspend its schedules, until `unlock`.

        Locking out the last administrator logs a warning. `corgi user recover` then restores access.

        Args:
            name: The subject, as `oidc:PROVIDER:user:SUBJECT`. It needs no entry of its own.

        Raises:
            CorgiError: "invalid-argument" for an unknown provider.
        """
        edits = _rule_edits("grant", [lockout_of(_subject(name))])
        if await self._administrators() == [name]:  # beforehand, since it may lock this client out
            logger.warning("%r is the last administrator who can log in; to get another, see: corgi user recover", name)
        await _change(self._shell, *edits)

    @write_call
    async def unlock(self, name: str) -> None:
        """Undo `lock_out`."""
        await _change(self._shell, *_rule_edits("revoke", [lockout_of(_subject(name))]))

    @write_call
    async def set_quota(self, name: str, *, connections: int | None = None, bytes_per_s: int | None = None) -> UserInfo:
        """Change a user's quotas per node. None keeps a quota, and 0 removes it."""
        await _change(self._shell, Edit("update-user", _name(name), (), None, *_quotas(connections, bytes_per_s)))
        return await self.describe(name)

    async def describe(self, name: str) -> UserInfo:
        """Return one user. Raises CorgiError "unknown-user"."""
        return await self._describe(_name(name), warns=False)

    async def list(self) -> builtins.list[UserInfo]:
        """Return all users, ordered by name."""
        return await self._list("")

    @write_call
    async def import_file_users(self) -> builtins.list[UserInfo]:
        """Move the users and rules of the nodes' configuration into the directory, once. Return all users.

        The files are ignored afterwards. If they have no rules, their users become administrators, since they could do
        everything before.
        """
        await ask_for(self._shell, u.ChangeUsers((), True), u.ChangeUsersReply, ok_if_repeated="user-exists")
        return await self.list()

    async def denials(self, limit: int = 100) -> builtins.list[Denial]:
        """Return the recent denials and failed logins of all connected nodes, newest first."""
        between(limit, "limit", 1, LIMIT_MAX)
        first = await ask_for(self._shell, u.ListDenials(), u.ListDenialsReply)  # waits for a connection
        replies = {one.node: one for one in (first, *await ask_each_node(self._shell, u.ListDenials(), type(first)))}
        found = [
            Denial(one.time_ms, node, *msgspec.structs.astuple(one)[1:])
            for node, reply in replies.items()
            for one in reply.denials
        ]
        return sorted(found, key=lambda denial: -denial.time_ms)[:limit]

    async def audit(self, limit: int = 100) -> builtins.list[AuditEntry]:
        """Return the last administrative changes, newest first. Only an administrator may read them."""
        return (await self.audit_page(limit=limit)).items

    async def audit_page(self, *, after: str | None = None, limit: int = 100) -> Page[AuditEntry]:
        """Return a page of `audit`.

        Args:
            after: The `next` of the previous page.
            limit: The maximum number of entries.
        """
        between(limit, "limit", 1, LIMIT_MAX)
        before = None if after is None else numbers_in(after, 1)[0]
        if not (await ask_for(self._shell, u.ListUsers("*"), u.ListUsersReply)).version:
            return Page([], None)
        topics = Topics(self._shell)
        start, end = (await topics.offsets(AUDIT_NAME, "earliest"))[0], (await topics.offsets(AUDIT_NAME))[0]
        end = end if before is None else max(min(before, end), start)
        first = max(start, end - limit)
        records = replay(self._shell, topics, AUDIT_NAME, first, end, None, committed=False)
        entries = [_decode_audit_entry(one.value or b"") async for one in records]
        return Page(entries[::-1], cursor_of(first) if first > start else None)

    async def _granted(self, name: str, granted: Roles) -> builtins.list[Rule]:
        rules = _rules(name, granted, own=True)
        await check_takeover(self._shell, name, rules, _rules(name, granted, own=False))
        return rules

    async def _administrators(self) -> builtins.list[str]:
        """Return those who can log in, or none if the caller may not list users."""
        try:
            reply = await ask_for(self._shell, u.ListUsers(""), u.ListUsersReply)
        except CorgiError as error:
            if error.code != "permission-denied":
                raise
            return []
        return [user.name for user in reply.users if user.admin and not user.no_login]

    async def _saltings(self, name: str) -> builtins.list[Salting]:
        """Return the salts that a user's second password must share."""
        reply = await ask_for(self._shell, u.ListUsers(name), u.ListUsersReply)
        return [Salting(*one) for user in reply.users for one in user.saltings]

    async def _describe(self, name: str, *, warns: bool) -> UserInfo:
        found = await self._list(name, warns=warns)
        if not found:
            raise CorgiError("unknown-user", f"there is no user {name!r}")
        return found[0]

    async def _list(self, name: str, *, warns: bool = False) -> builtins.list[UserInfo]:
        reply = await ask_for(self._shell, u.ListUsers(name), u.ListUsersReply)
        for user in reply.users:
            if warns and user.no_login:  # no error, because a script may add users before their provider
                logger.warning("nobody can log in as %r: %s", user.name, user.no_login)
        rules: dict[str, builtins.list[RuleRecord]] = {}
        for rule in reply.rules:
            rules.setdefault(rule.user, []).append(rule)
        return [
            UserInfo(
                one.name, one.admin, one.mechanisms, one.source, *_shown(one.name, one.admin, rules.get(one.name, ())),
                one.connections or None, one.bytes_per_s or None, one.has_old_password,
            )
            for one in reply.users
        ]  # fmt: skip


class Tokens:
    """Administration of tokens, available as ``mq.tokens``. Every user may manage its own."""

    def __init__(self, shell: Shell) -> None:
        self._shell = shell

    @write_call
    async def create(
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
        if not (topic is None) == (key is None) == (group is None) or "" in (topic, group):
            raise CorgiError("invalid-argument", "a token for one queue needs a topic, a key and a consumer group")
        secret = token_text(secrets.token_bytes(SECRET_BYTES))
        queue = key.encode(errors="surrogateescape") if isinstance(key, str) else key or b""
        lifetime_ms = round(seconds(expires, "expires") * 1000)
        owner = "" if user is None else _name(user)
        wanted = TokenRecord(
            digest_of(secret.encode()), owner, lifetime_ms, topic or "", queue, group or "", description
        )
        reply = await _change(self._shell, Edit("create-token", token=wanted))
        return Token(**msgspec.structs.asdict(_token(reply.tokens[0])), secret=secret)

    async def list(self, user: str | None = None) -> builtins.list[TokenInfo]:
        """Return the unexpired tokens of ``user``. By default, return all that the caller may see."""
        reply = await ask_for(self._shell, u.ListTokens(user or ""), u.ListTokensReply)
        return [_token(one) for one in reply.tokens]

    @write_call
    async def revoke(self, token_id: str) -> None:
        """Revoke a token by its id, and close its connections. Raises CorgiError "unknown-token"."""
        try:
            digest = bytes.fromhex(token_id)
        except ValueError, TypeError:
            digest = b""
        if len(digest) != TOKEN_ID_BYTES:  # the argument may be a secret, so it is not echoed
            raise CorgiError("unknown-token", f"a token's id has {2 * TOKEN_ID_BYTES} hex digits")
        edit = Edit("revoke-token", token=TokenRecord(digest, "", 0))
        await _change(self._shell, edit, ok_if_repeated="unknown-token")

    @write_call
    async def confirm(self, user: str | None = None) -> None:
        """Accept the tokens and passwords of a restored backup.

        First repeat the revocations, removals of users and changes of passwords since it was taken.

        Args:
            user: Confirm only this user's tokens and password.

        Raises:
            CorgiError: "unknown-user"; "permission-denied" without the permission to alter the cluster.
        """
        await _change(self._shell, Edit("confirm-tokens", "" if user is None else _name(user)))


async def whoami(shell: Shell) -> Identity:
    """See ``Corgi.whoami``."""
    reply = await ask_for(shell, u.WhoAmI(), u.WhoAmIReply)
    token = None if reply.token is None else _token(reply.token)
    rules = [msgspec.structs.replace(rule, user=reply.user) for rule in reply.rules]
    permissions, granted = _shown(reply.user, reply.admin, rules)
    claims = []
    for summary in reply.claims:
        own_rules = [rule for rule in reply.rules if rule.user == summary.user]
        claims.append(Claim(summary.claim, summary.user, _shown(summary.user, summary.admin, own_rules)[1]))
    return Identity(
        reply.user,
        reply.method,
        reply.admin,
        reply.enforced,
        token,
        permissions,
        granted,
        reply.person,
        tuple(claims),
    )


async def may_connect_again(users: Users) -> bool:
    """Return whether a further client of the same user would use up no quota of connections."""
    return not await may_have_connection_quota(users._shell)


async def renew_login(users: Users, token: str) -> None:
    """Continue a client that has logged in with a provider's token with a newer one of the same subject.

    A node that misses it ends its connection when the old token expires, and the client connects with the new one.
    """
    credentials = users._shell.core.credentials
    credentials.options = dataclasses.replace(credentials.options, token=token)
    await ask_each_node(users._shell, u.Login(u.TOKEN, token.encode()), u.LoginReply)


async def _change(shell: Shell, *edits: Edit, ok_if_repeated: str = "") -> u.ChangeUsersReply:
    return await ask_for(shell, u.ChangeUsers(edits), u.ChangeUsersReply, ok_if_repeated=ok_if_repeated)


def _name(name: object) -> str:
    if not isinstance(name, str):
        raise CorgiError("invalid-argument", f"a user's name must be a str, not {type(name).__name__}")
    check_user_name(name)
    return name


def _subject(name: object) -> str:
    subject = _name(name)
    if not is_subject(subject):
        hint = "write oidc:PROVIDER:user:SUBJECT, as the audit log does; remove a local user instead"
        raise CorgiError("invalid-argument", f"{subject!r} is not the subject of an identity provider", hint=hint)
    return subject


async def _credentials(password: object, reused: Sequence[Salting] = ()) -> tuple[str, ...]:
    if not isinstance(password, str):
        raise CorgiError("invalid-argument", f"a password must be a str, not {type(password).__name__}")
    encoded = password.encode(errors="surrogateescape")
    made = await asyncio.to_thread(new_credentials, encoded, secrets.token_bytes, reused)
    return tuple(map(str, made))


def _quotas(connections: int | None, bytes_per_s: int | None) -> tuple[int, int]:
    return (
        UNCHANGED if connections is None else between(connections, "connections", 0, _QUOTA_MAX),
        UNCHANGED if bytes_per_s is None else between(bytes_per_s, "bytes_per_s", 0, _QUOTA_MAX),
    )


def _patterns(given: object, name: str) -> list[str]:
    patterns = [given] if isinstance(given, str) or not isinstance(given, Iterable) else list(given)
    if not all(isinstance(one, str) for one in patterns):
        raise CorgiError("invalid-argument", f"{name} must be a pattern or a list of patterns, not {given!r}")
    return [str(one) for one in patterns]


def _rules(user: str, given: Roles, *, own: bool) -> list[Rule]:
    """Expand roles. With ``own``, add the consumer groups and transactional names that are named after the user."""
    for unknown in given.keys() - Roles.__annotations__.keys():
        raise CorgiError("invalid-argument", f"{unknown!r} is not a role: use {', '.join(Roles.__annotations__)}")
    with_patterns = ("publish", "consume", "groups", "view_jobs", "transactional_ids")
    lists = {key: _patterns(given.get(key, ()), key) for key in with_patterns}
    rules = roles.expand(user, monitor=bool(given.get("monitor")), **lists)
    if own and lists["consume"]:
        rules += roles.own_names(user, Kind.GROUP)
    if own and lists["publish"]:
        rules += roles.own_names(user, Kind.TRANSACTIONAL_ID)
    return rules


def _rule_edits(action: str, rules: Sequence[Rule]) -> list[Edit]:
    records = tuple(map(record_of, rules))
    return [Edit("grant" if action == "grant" else "revoke", rules=records)] if records else []


def _shown(user: str, admin: bool, records: Sequence[RuleRecord]) -> tuple[tuple[Permission, ...], tuple[str, ...]]:
    permissions = [
        Permission(Operation(one.operation).name.lower(), Kind(one.kind).name.lower(), one.name, one.prefix, one.allow)
        for one in records
    ]
    return tuple(permissions), (*["admin"] * admin, *roles.describe(user, [rule_of(one) for one in records]))


def _token(record: TokenRecord) -> TokenInfo:
    scope = (record.topic or None, record.key or None, record.group or None)
    return TokenInfo(record.id.hex(), record.user, record.expires_ms, *scope, record.description, record.unconfirmed)
