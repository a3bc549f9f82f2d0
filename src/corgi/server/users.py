"""Converts the configured users, ACLs and authentication modes into the node's security settings.

Error messages name the user and never include a credential.
"""

import secrets
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from corgi.base.auth.access import ANONYMOUS, ANY_NAME, ANYBODY, CLUSTER_NAME, OPERATIONS, Access, Kind, Operation, Rule
from corgi.base.auth.credentials import MECHANISMS, PLAIN, Credential, new_credentials, parse_credential
from corgi.base.auth.directory import UserRecord
from corgi.base.auth.providers import Provider
from corgi.base.auth.sasl import NAME_BYTES_MAX, OAUTHBEARER
from corgi.base.auth.security import Mode, Security, User, check_user_name
from corgi.base.errors import CorgiError
from corgi.server.providers import check_providers

USERS_MAX = 1_000
RULES_MAX = 10_000
PLAINTEXT, SASL_PLAINTEXT = "plaintext", "sasl_plaintext"
OperationName = Literal[
    "all", "read", "write", "create", "delete", "alter", "describe",
    "describe_configs", "alter_configs", "idempotent_write",
]  # fmt: skip


class UserEntry(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """One entry of ``users``.

    Attributes:
        name: The name that the client authenticates with.
        credentials: One RFC 5803 credential per SCRAM mechanism, as printed by corgi user entry.
        superuser: Whether the user is exempt from ACLs.
    """

    name: Annotated[str, Meta(min_length=1, max_length=NAME_BYTES_MAX)]
    credentials: Annotated[tuple[str, ...], Meta(min_length=1, max_length=2)]
    superuser: bool = False


class AccessEntry(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """One entry of ``acls``. Each of its operations is one Kafka ACL.

    Attributes:
        user: A user name, "*" for all users, or ANONYMOUS for clients of a listener without authentication.
        permission: Whether the rule allows or denies. Deny takes precedence.
        operations: Any of all, read, write, create, delete, alter, describe, describe_configs, alter_configs and
            idempotent_write. An operation that no API checks on the resource is refused.
        resource: The resource type.
        name: The resource name, or "*" for all. Omit it for the cluster.
        pattern: Whether name must match exactly or as a prefix.
    """

    user: Annotated[str, Meta(min_length=1, max_length=NAME_BYTES_MAX)]
    permission: Literal["allow", "deny"] = "allow"
    operations: Annotated[tuple[OperationName, ...], Meta(min_length=1, max_length=16)]
    resource: Literal["topic", "group", "transactional_id", "cluster"]
    name: Annotated[str, Meta(max_length=1_000)] = ""
    pattern: Literal["literal", "prefixed"] = "literal"


def parse_security(text: str, listeners: Sequence[str], *, users: bool) -> dict[str, str]:
    """Return each listener's protocol, plaintext or sasl_plaintext. Raises CorgiError "invalid-argument".

    ``text`` is one protocol for all listeners, or ``name=protocol,name=protocol``. If it is empty, sasl_plaintext
    applies when there are users.
    """
    if not text.strip():
        return dict.fromkeys(listeners, SASL_PLAINTEXT if users else PLAINTEXT)
    if "=" not in text:
        return dict.fromkeys(listeners, _security_protocol(text.strip()))
    found: dict[str, str] = {}
    for part in filter(None, (piece.strip() for piece in text.split(","))):
        name, _, word = part.partition("=")
        name = name.strip()
        if name in found or name not in listeners:
            why = "is listed twice" if name in found else f"is not one of {', '.join(listeners)}"
            raise CorgiError("invalid-argument", f"kafka_security = {text!r}: the listener {name!r} {why}")
        found[name] = _security_protocol(word.strip())
    for name in listeners:
        if name not in found:
            raise CorgiError("invalid-argument", f"kafka_security = {text!r} does not name the listener {name!r}")
    return found


def _security_protocol(word: str) -> str:
    if word not in (PLAINTEXT, SASL_PLAINTEXT):
        hint = f"{PLAINTEXT} or {SASL_PLAINTEXT}"
        if word in ("ssl", "sasl_ssl"):
            hint += "; for TLS on all listeners, set tls_cert, tls_key and tls_ca"
        raise CorgiError("invalid-argument", f"kafka_security: {word!r} is not supported", hint=hint)
    return word


def parse_mechanisms(text: str) -> tuple[str, ...]:
    """Parse a comma-separated list of SASL mechanisms. Raises CorgiError "invalid-argument"."""
    found = tuple(dict.fromkeys(piece.strip() for piece in text.split(",") if piece.strip()))
    for name in found:
        if name not in (*MECHANISMS, OAUTHBEARER):
            known = ", ".join(MECHANISMS)
            raise CorgiError("invalid-argument", f"kafka_mechanisms: {name!r} is not one of {known}")
    if not found:
        raise CorgiError("invalid-argument", "kafka_mechanisms is empty")
    return found


def security_of(
    users: Iterable[UserEntry],
    rules: Sequence[AccessEntry],
    security: Mapping[str, str],
    mechanisms: tuple[str, ...],
    *,
    native: Mode = "off",
    kafka: Mode | None = None,
    metrics: Mode | None = None,
    first_admin: UserRecord | None = None,
    providers: Sequence[Provider] = (),
) -> Security:
    """Build the security settings. ``security`` is each listener's protocol. Raises "invalid-argument"."""
    found: dict[str, User] = {}
    for entry in users:
        if entry.name in found:
            raise CorgiError("invalid-argument", f"users: {entry.name!r} is listed twice")
        found[entry.name] = _user(entry)
    check_providers(providers)
    if providers:
        mechanisms = tuple(dict.fromkeys((*mechanisms, OAUTHBEARER)))
    elif OAUTHBEARER in mechanisms:
        raise CorgiError("invalid-argument", f"kafka_mechanisms: {OAUTHBEARER} needs an entry in identity_providers")
    asking = {name: mechanisms for name, word in security.items() if word == SASL_PLAINTEXT}
    if first_admin is not None and first_admin.name in found:
        raise CorgiError("invalid-argument", f"first_admin: {first_admin.name!r} is also listed in users")
    # Otherwise the directory has the users.
    files_only = native == "off" and kafka is None and first_admin is None and not providers
    if asking and files_only and not found:
        hint = 'to use the users of corgi user add, set kafka_authentication = "required"'
        raise CorgiError(
            "invalid-argument", "kafka_security requires authentication, but there are no users", hint=hint
        )
    for mechanism in mechanisms if asking and files_only else ():
        if not any(user.credential(mechanism) for user in found.values()):
            raise CorgiError(
                "invalid-argument",
                f"kafka_mechanisms: no user has a credential for {mechanism}",
                hint="remove the mechanism, or create a credential: corgi user entry NAME",
            )
    access, metrics = _access(rules, found), metrics or native
    return Security(
        found.values(),
        asking,
        access,
        native=native,
        kafka=kafka,
        metrics=metrics,
        first_admin=first_admin,
        providers=providers,
    )


def first_admin_of(name: str, credentials: Sequence[str], password_file: str) -> UserRecord | None:
    """Build the first administrator from its three settings. Raises CorgiError "invalid-argument"."""
    if not name:
        if credentials or password_file:
            raise CorgiError("invalid-argument", "the first administrator has a password, but first_admin is not set")
        return None
    if credentials and password_file:
        raise CorgiError("invalid-argument", "set first_admin_credentials or first_admin_password_file, not both")
    if password_file:
        try:
            password = Path(password_file).read_bytes().rstrip(b"\r\n")
        except OSError as error:
            text = f"first_admin_password_file: {password_file!r} cannot be read: {error.strerror}"
            raise CorgiError("invalid-argument", text) from None
        credentials = [str(one) for one in new_credentials(password, secrets.token_bytes)]
    user = _user(UserEntry(name=name, credentials=tuple(credentials)))
    return UserRecord(name, tuple(map(str, user.credentials.values())), admin=True)


def sends_passwords(mechanisms: Iterable[str]) -> bool:
    """Return whether a password may cross the network in clear text."""
    return PLAIN in mechanisms


def _user(entry: UserEntry) -> User:
    try:
        check_user_name(entry.name)
    except CorgiError as error:
        raise CorgiError("invalid-argument", f"users: {error.message}") from None
    credentials: dict[str, Credential] = {}
    for i, text in enumerate(entry.credentials):
        try:
            credential = parse_credential(text)
        except CorgiError as error:
            raise CorgiError("invalid-argument", f"users: {entry.name!r}, {error.message}", hint=error.hint) from None
        if credential.mechanism in credentials:
            message = f"users: {entry.name!r}, credential {i + 1} is a second one for {credential.mechanism}"
            raise CorgiError("invalid-argument", message)
        credentials[credential.mechanism] = credential
    return User(entry.name, credentials, entry.superuser)


def _access(entries: Sequence[AccessEntry], users: Mapping[str, User]) -> Access | None:
    """Build the ACLs. Return None, which allows everything, if there are no rules."""
    if not entries:
        return None
    rules = [rule for number, entry in enumerate(entries, start=1) for rule in _rules(number, entry, users)]
    return Access(rules, [user.name for user in users.values() if user.superuser])


def _rules(number: int, entry: AccessEntry, users: Mapping[str, User]) -> list[Rule]:
    def refuse(why: str) -> CorgiError:
        return CorgiError("invalid-argument", f"acls: rule {number} of {entry.user!r} {why}")

    if entry.user not in (ANYBODY, ANONYMOUS) and entry.user not in users:
        raise refuse("refers to an unknown user")
    name = entry.name
    if entry.resource == "cluster":
        if entry.pattern == "prefixed" or name not in ("", CLUSTER_NAME):
            raise refuse("names a cluster, but the cluster resource takes no name")
        name = CLUSTER_NAME
    elif not name:
        raise refuse(f"names no {entry.resource}; use '{ANY_NAME}' for all")
    kind = Kind[entry.resource.upper()]
    operations = [Operation[operation.upper()] for operation in dict.fromkeys(entry.operations)]
    for operation in operations:
        if operation not in (Operation.ALL, *OPERATIONS[kind]):
            asked = ", ".join([one.name.lower() for one in OPERATIONS[kind] if one != Operation.CLUSTER_ACTION])
            raise refuse(f"has {operation.name.lower()!r}, which does not apply to a {entry.resource}; use {asked}")
    allow, prefix = entry.permission == "allow", entry.pattern == "prefixed"
    return [Rule(entry.user, allow, operation, kind, name, prefix) for operation in operations]
