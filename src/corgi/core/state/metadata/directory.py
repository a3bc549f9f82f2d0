"""The USERS command, which changes the user directory in Paxos group 0 and appends to `__audit`.

The body is a 32-bit length, a ``Change`` of that length, and the audit batch, which may be empty. The directory is not
a topic, so no client can read it. `__audit` has one partition, created by the first command.

Invariant: a change and its audit record are applied together or not at all.
"""

import struct
from collections.abc import Callable, Iterator, Sequence
from itertools import islice

import msgspec
from msgspec.structs import replace

from corgi.base import errors, levels
from corgi.base.auth import directory as limits
from corgi.base.auth.directory import (
    TOKEN_ID_BYTES,
    UNCHANGED,
    Directory,
    Edit,
    Followed,
    Origin,
    Owner,
    Removal,
    TokenRecord,
    UserCopy,
    UserRecord,
    mechanism_of,
    salting_of,
)
from corgi.base.cluster.command import Buffer
from corgi.base.errors import CorgiError
from corgi.base.ids import AUDIT
from corgi.base.levels import Level
from corgi.base.limits import BATCH_BYTES_MAX
from corgi.base.mirroring.handover import has_handed_over
from corgi.core.state.group_state import GroupState
from corgi.core.state.partitions.index import PartitionLog

PURGE_EVERY = 256  # expired tokens are removed whenever the table has grown by this many
SECTION_RECORDS = 512
_LENGTH = struct.Struct(">I")


class Change(msgspec.Struct, frozen=True, array_like=True):
    """Edits that are applied atomically.

    Attributes:
        secret: Becomes the directory's secret if it has none.
        first_admin: Is added first, if the directory has never been changed.
        keep_admin: Refuse the change if it leaves no administrator.
        imports: The edits are the contents of the configuration files. Refused the second time.
        session: The requester's user, and the directory's version when it connected. The change is refused if that
            session has been ended, so that no token is created after the others were revoked.
        copy: Changes from the cluster that this one is a standby of.
    """

    edits: tuple[Edit, ...] = ()
    secret: bytes = b""
    first_admin: UserRecord | None = None
    keep_admin: bool = False
    imports: bool = False
    restricts_anonymous: bool = False
    session: Owner | None = None
    copy: UserCopy | None = None


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(Change).decode


def encode_change(change: Change, audit_batch: bytes = b"") -> bytes:
    """Return the body of a USERS command."""
    body = _encode(change)
    return _LENGTH.pack(len(body)) + body + audit_batch


def apply_users(state: GroupState, value: Buffer, at: int, end: int) -> tuple[int, str]:
    """Apply the command with the body ``value[at:end]``. On success, the detail is the directory's version."""
    if state.level < levels.USERS or state.group != 0:
        return errors.BY_CODE["unsupported-version"].number, "users need feature level 3 in Paxos group 0"
    batch_at = at + _LENGTH.size
    if batch_at <= end:
        batch_at += _LENGTH.unpack_from(value, at)[0]
    if batch_at > end:
        return errors.INVALID_ARGUMENT, "a change of users is truncated"
    try:
        change = _decode(value[at + _LENGTH.size : batch_at])
        _check_source(state, change)
        after = changed(state.directory, change, state.log_time_ms, state.level)
    except msgspec.DecodeError, UnicodeDecodeError:
        return errors.INVALID_ARGUMENT, "a change of users does not decode"
    except CorgiError as error:
        return error.kind.number, error.message
    created = (AUDIT, 0) not in state.partitions
    if created:
        log = state.partitions[AUDIT, 0] = PartitionLog(AUDIT, 0)
        log.batch_bytes_max = BATCH_BYTES_MAX
    if batch_at < end and (refused := state.append(value, AUDIT, 0, batch_at, end - batch_at).error):
        if created:
            del state.partitions[AUDIT, 0]
        return refused, "the audit record is malformed"
    state.directory = after
    return errors.OK, str(after.version)


def _check_source(state: GroupState, change: Change) -> None:
    """Raise CorgiError "mirror-fenced" for the users of a source whose last topic was promoted (ADR 51)."""
    if change.copy is None or state.topics is None or state.level < levels.HANDOVERS:
        return
    if has_handed_over(change.copy.origin.source, [topic.config for topic in state.topics.by_id.values()]):
        raise CorgiError("mirror-fenced", "all topics of the source were promoted, so its users are no longer copied")


def changed(before: Directory, change: Change, now_ms: int, level: Level = levels.NEWEST) -> Directory:
    """Return the directory after a change. Raises CorgiError, the same on every replica."""
    after, version = before, max(before.version + 1, now_ms)
    if level >= levels.OWNERS and change.session is not None:
        name = change.session.user
        if name in before.users and change.session.version < before.users[name].sessions_since:
            raise CorgiError("unsettled", f"the sessions of {name!r} were ended; connect again")
    if not before.version and change.first_admin is not None:
        after = replace(after, users={change.first_admin.name: change.first_admin})
    if change.imports:
        if before.imported:
            raise CorgiError("user-exists", "the users of the configuration files were already imported")
        after = replace(after, imported=True, restricts_anonymous=change.restricts_anonymous)
    had_admin = change.keep_admin and (change.imports or _has_admin(after))
    for edit in change.edits:
        if (feature := feature_of(edit)) is not None and level < feature[1]:
            raise levels.not_active(*feature)
        edited = _EDITS[edit.action](after, edit, now_ms)
        after = _with_history(after, edited, edit, version) if level >= levels.OWNERS else edited
    if level >= levels.COPIED_USERS and change.copy is not None:
        after = _copied(after, change.copy, version)
    if level >= levels.EXPIRING_PASSWORDS and (after.users is not before.users or not change.edits):
        after = _with_aged_passwords(after, now_ms)
    if had_admin and not _has_admin(after):
        raise CorgiError("last-administrator", "this change would leave the cluster without an administrator")
    if after is before:
        return before
    return replace(after, version=version, secret=before.secret or change.secret)


def feature_of(edit: Edit) -> tuple[str, Level] | None:
    """Return the name and the level of the feature that an edit needs, if any."""
    if edit.action in ("rotate-password", "drop-old-password"):
        return "keeping an old password", levels.OLD_PASSWORDS
    return ("ending sessions", levels.OWNERS) if edit.action == "end-sessions" else None


def with_unconfirmed_logins(directory: Directory) -> Directory:
    """Return the directory after a restore or a recovery, which may lack the latest revocations and passwords.

    Administrators keep their passwords, because somebody has to confirm the rest.
    """
    tokens = {key: replace(one, unconfirmed=True) for key, one in directory.tokens.items()}
    users = {
        name: replace(one, unconfirmed=bool(one.credentials) and not one.admin) for name, one in directory.users.items()
    }
    return replace(directory, tokens=tokens, users=users)


def sections(directory: Directory) -> Iterator[bytes]:
    """Yield the directory in pieces for a snapshot. ``merged`` puts them together again."""
    if not directory.version:
        return
    bare = replace(directory, users={}, rules=(), tokens={}, removed={}, followed={})
    yield _encode(bare)
    for source, followed in directory.followed.items():
        yield _encode(replace(bare, followed={source: followed}))
    users, tokens = iter(directory.users.items()), iter(directory.tokens.items())
    while some_users := dict(islice(users, SECTION_RECORDS)):
        yield _encode(replace(bare, users=some_users))
    for first in range(0, len(directory.rules), SECTION_RECORDS):
        yield _encode(replace(bare, rules=directory.rules[first : first + SECTION_RECORDS]))
    while some_tokens := dict(islice(tokens, SECTION_RECORDS)):
        yield _encode(replace(bare, tokens=some_tokens))
    removed = iter(directory.removed.items())
    while some_removed := dict(islice(removed, SECTION_RECORDS)):
        yield _encode(replace(bare, removed=some_removed))


def merged(directory: Directory, piece: Directory) -> Directory:
    """Add the next piece from a snapshot."""
    users, tokens = {**directory.users, **piece.users}, {**directory.tokens, **piece.tokens}
    removed, followed = {**directory.removed, **piece.removed}, {**directory.followed, **piece.followed}
    rules = directory.rules + piece.rules
    return replace(piece, users=users, rules=rules, tokens=tokens, removed=removed, followed=followed)


def _copied(directory: Directory, copy: UserCopy, version: int) -> Directory:
    """Apply a standby's changes (ADR 46). Applying them a second time changes only the version."""
    source = copy.origin.source
    before = directory.followed.get(source, Followed())
    if copy.origin.version < before.version:
        raise CorgiError("mirror-conflict", "a newer version of the source's users was already copied")
    for name, removal in copy.removed:
        directory = _copied_removal(directory, name, removal, source, version)
    directory = _copied_users(directory, copy.users, copy.origin, version)
    if copy.revoked:
        directory = _revoke(directory, Edit("revoke", rules=copy.revoked), 0)
    if copy.granted:
        directory = _grant(directory, Edit("grant", rules=copy.granted), 0)
    users, revoked = directory.users, set(copy.revoked)
    shared = [
        rule
        for rule in dict.fromkeys((*before.rules, *copy.granted))
        if rule not in revoked and (rule.user not in users or users[rule.user].origin is None)
    ]
    if len(shared) > limits.SHARED_RULES_MAX:
        raise CorgiError("directory-full", f"at most {limits.SHARED_RULES_MAX} rules without a user can be copied")
    followed = {key: one for key, one in directory.followed.items() if key != source}
    if len(followed) >= limits.SOURCES_MAX:
        del followed[min(followed, key=lambda key: (followed[key].version, key))]
    return replace(directory, followed={**followed, source: Followed(copy.origin.version, tuple(shared))})


def _copied_removal(directory: Directory, name: str, removal: Removal, source: str, version: int) -> Directory:
    """Remove a copied user. If it was never copied, only keep its namespaces and certificates from being reused."""
    user = directory.users.get(name)
    if user is None:
        if name in directory.removed or len(directory.removed) >= limits.REMOVALS_MAX:
            return directory
        removal = replace(removal, version=min(removal.version, version))
        return replace(directory, removed={**directory.removed, name: removal})
    if user.origin is None or user.origin.source != source:
        raise _not_copied(name)
    edit = Edit("remove-user", name)
    after = _with_history(directory, _remove_user(directory, edit, 0), edit, version)
    # The source's time of the removal keeps the certificates of a later user of this name valid.
    dated = replace(after.removed[name], version=min(removal.version or version, version))
    return replace(after, removed={**after.removed, name: dated})


def _copied_users(directory: Directory, records: Sequence[UserRecord], origin: Origin, version: int) -> Directory:
    """Add or replace users. One whose sessions the source has ended since its last copy loses them here too."""
    if not records:
        return directory
    users, removed, ended = dict(directory.users), dict(directory.removed), set()
    for record in records:
        old = users.get(record.name)
        if old is None:
            since = sessions_since = removed.pop(record.name, Removal(directory.forgotten)).version
        elif not old.follows(origin.source):
            raise _not_copied(record.name)
        elif old.origin is not None and record.sessions_since > old.origin.version:
            since, sessions_since = old.since, version
            ended.add(record.name)
        else:
            since, sessions_since = old.since, old.sessions_since
        since = max(since, min(record.since, version))
        until_ms = old.old_until_ms if old is not None and old.old_credentials == record.old_credentials else 0
        users[record.name] = replace(
            record, since=since, sessions_since=sessions_since, origin=origin, old_until_ms=until_ms, unconfirmed=False
        )
    if len(users) > limits.USERS_MAX:
        raise CorgiError("directory-full", f"the cluster may have at most {limits.USERS_MAX} users")
    if ended:
        tokens = {key: token for key, token in directory.tokens.items() if token.user not in ended}
        directory = replace(directory, tokens=tokens)
    return replace(directory, users=users, removed=removed)


def _not_copied(name: str) -> CorgiError:
    return CorgiError("user-exists", f"the user {name!r} belongs to this cluster, or was copied from another source")


def _with_history(before: Directory, after: Directory, edit: Edit, version: int) -> Directory:
    """Record what an edit means for the certificates, schedules, namespaces and connections of its user."""
    name = edit.user
    existed, user = name in before.users, after.users.get(name)
    if existed and user is None:
        kinds = sorted({rule.kind for rule in before.rules if rule.user == name and rule.is_namespace})
        removed, forgotten = {**after.removed, name: Removal(version, tuple(kinds))}, after.forgotten
        if len(removed) > limits.REMOVALS_MAX:
            forgotten = removed.pop(min(removed, key=lambda one: (removed[one].version, one))).version
        return replace(after, removed=removed, forgotten=forgotten)
    if user is None:
        return after
    if not existed:
        since = after.removed.get(name, Removal(after.forgotten)).version
        if name in after.removed:
            after = replace(after, removed={key: one for key, one in after.removed.items() if key != name})
        return _with_user(after, replace(user, since=since, sessions_since=since))
    return _with_user(after, replace(user, sessions_since=version)) if edit.action == "end-sessions" else after


def _has_admin(directory: Directory) -> bool:
    return any(user.admin for user in directory.users.values())


def _user(directory: Directory, name: str) -> UserRecord:
    user = directory.users.get(name)
    if user is None:
        raise CorgiError("unknown-user", f"there is no user {name!r}")
    return user


def _with_user(directory: Directory, user: UserRecord) -> Directory:
    return replace(directory, users={**directory.users, user.name: user})


def _without_user(directory: Directory, name: str) -> Directory:
    users = {key: user for key, user in directory.users.items() if key != name}
    return replace(_without_tokens(directory, name), users=users)


def _without_tokens(directory: Directory, name: str) -> Directory:
    return replace(directory, tokens={key: token for key, token in directory.tokens.items() if token.user != name})


def _add_user(directory: Directory, edit: Edit, now_ms: int) -> Directory:
    if edit.user in directory.users:
        raise CorgiError("user-exists", f"the user {edit.user!r} already exists")
    if len(directory.users) >= limits.USERS_MAX:
        raise CorgiError("directory-full", f"the cluster has {limits.USERS_MAX} users, which is the limit")
    return _update_user(_with_user(directory, UserRecord(edit.user)), edit, now_ms)


def _update_user(directory: Directory, edit: Edit, _now_ms: int) -> Directory:
    user = _user(directory, edit.user)
    updated = replace(
        user,
        credentials=edit.credentials or user.credentials,
        old_credentials=() if edit.credentials else user.old_credentials,
        unconfirmed=user.unconfirmed and not edit.credentials,
        admin=user.admin if edit.admin is None else edit.admin,
        connections=user.connections if edit.connections == UNCHANGED else edit.connections,
        bytes_per_s=user.bytes_per_s if edit.bytes_per_s == UNCHANGED else edit.bytes_per_s,
    )
    return directory if updated == user else _with_user(directory, updated)


def _rotate_password(directory: Directory, edit: Edit, _now_ms: int) -> Directory:
    """Set a password, and keep the current one as the old one."""
    user = _user(directory, edit.user)
    if set(edit.credentials) == set(user.credentials):
        return directory  # a repeated request
    if user.old_credentials:
        what = f"the user {user.name!r} already has two passwords; first run: corgi user drop-old-password"
        raise CorgiError("invalid-argument", what)
    if not set(map(salting_of, user.credentials)) <= set(map(salting_of, edit.credentials)):
        raise CorgiError("invalid-argument", f"the password of {user.name!r} was changed meanwhile; try again")
    rotated = replace(user, credentials=edit.credentials, old_credentials=user.credentials, old_until_ms=0)
    return _with_user(directory, rotated)


def _with_aged_passwords(directory: Directory, now_ms: int) -> Directory:
    """Give each old password its expiry, and drop those that have reached it."""
    aged = {}
    for name, user in directory.users.items():
        if user.old_credentials and not user.old_until_ms:
            aged[name] = replace(user, old_until_ms=now_ms + limits.OLD_PASSWORD_MS)
        elif user.old_until_ms and (user.old_until_ms <= now_ms or not user.old_credentials):
            aged[name] = replace(user, old_credentials=(), old_until_ms=0)
    return replace(directory, users={**directory.users, **aged}) if aged else directory


def _drop_old_password(directory: Directory, edit: Edit, _now_ms: int) -> Directory:
    user = _user(directory, edit.user)
    return _with_user(directory, replace(user, old_credentials=())) if user.old_credentials else directory


def _with_credentials(directory: Directory, user: UserRecord, credentials: tuple[str, ...]) -> Directory:
    """Set the credentials. A new one ends a rotation for all mechanisms, because PLAIN can use any of them."""
    is_new = not set(credentials) <= set(user.credentials)
    kept = set() if is_new else set(map(mechanism_of, credentials))
    old = tuple([one for one in user.old_credentials if mechanism_of(one) in kept])
    unconfirmed = user.unconfirmed and not set(credentials).isdisjoint(user.credentials)
    return _with_user(directory, replace(user, credentials=credentials, old_credentials=old, unconfirmed=unconfirmed))


def _remove_user(directory: Directory, edit: Edit, _now_ms: int) -> Directory:
    name = _user(directory, edit.user).name
    return replace(_without_user(directory, name), rules=tuple([rule for rule in directory.rules if rule.user != name]))


def _end_sessions(directory: Directory, edit: Edit, _now_ms: int) -> Directory:
    return _without_tokens(directory, _user(directory, edit.user).name)


def _put_credential(directory: Directory, edit: Edit, now_ms: int) -> Directory:
    """Set the credentials of some mechanisms, and create the user if necessary, as Kafka does."""
    user = directory.users.get(edit.user)
    if user is None:
        return _add_user(directory, edit, now_ms)
    by_mechanism = {mechanism_of(one): one for one in (*user.credentials, *edit.credentials)}
    return _with_credentials(directory, user, tuple(by_mechanism.values()))


def _drop_credential(directory: Directory, edit: Edit, _now_ms: int) -> Directory:
    """Delete credentials. As in Kafka, the user goes with the last one, and its rules stay."""
    user = _user(directory, edit.user)
    kept = tuple([one for one in user.credentials if mechanism_of(one) not in edit.credentials])
    if len(kept) + len(edit.credentials) != len(user.credentials):
        raise CorgiError("unknown-user", f"the user {user.name!r} has no such credential")
    return _with_credentials(directory, user, kept) if kept else _without_user(directory, user.name)


def _grant(directory: Directory, edit: Edit, _now_ms: int) -> Directory:
    rules = tuple(dict.fromkeys((*directory.rules, *edit.rules)))
    if len(rules) > limits.RULES_MAX:
        raise CorgiError("directory-full", f"the cluster may have at most {limits.RULES_MAX} access rules")
    return replace(directory, rules=rules)


def _revoke(directory: Directory, edit: Edit, _now_ms: int) -> Directory:
    gone = set(edit.rules)
    return replace(directory, rules=tuple([rule for rule in directory.rules if rule not in gone]))


def _token(edit: Edit) -> TokenRecord:
    if edit.token is None or len(edit.token.digest) < TOKEN_ID_BYTES:
        raise CorgiError("invalid-argument", "the edit names no token")
    return edit.token


def _create_token(directory: Directory, edit: Edit, now_ms: int) -> Directory:
    token, tokens = _token(edit), directory.tokens
    if token.id in tokens:
        if tokens[token.id].digest != token.digest:
            raise CorgiError("invalid-argument", "another token has the same id")
        return directory  # a repeated request
    if token.parent and token.parent not in tokens:
        raise CorgiError("unknown-token", "the token of this connection was revoked")
    crowded = len(tokens) >= limits.USER_TOKENS_MAX
    if crowded or len(tokens) % PURGE_EVERY == 0:
        tokens = {key: one for key, one in tokens.items() if one.expires_ms > now_ms}
    if len(tokens) >= limits.TOKENS_MAX:
        raise CorgiError("directory-full", f"the cluster has {limits.TOKENS_MAX} unexpired tokens, which is the limit")
    owned = sum(one.user == token.user for one in tokens.values()) if crowded else 0
    if owned >= limits.USER_TOKENS_MAX:
        raise CorgiError("directory-full", f"a user may have at most {limits.USER_TOKENS_MAX} unexpired tokens")
    if owned >= limits.RESERVED_USER_TOKENS_MAX and len(tokens) >= limits.TOKENS_MAX - limits.RESERVED_TOKENS:
        few = limits.RESERVED_USER_TOKENS_MAX
        what = f"the cluster has {len(tokens)} unexpired tokens, and keeps the rest for users with fewer than {few}"
        raise CorgiError("directory-full", what)
    return replace(directory, tokens={**tokens, token.id: token})


def _revoke_token(directory: Directory, edit: Edit, _now_ms: int) -> Directory:
    """Revoke a token and its descendants. A token is stored after its parent, so one pass finds them all."""
    wanted = _token(edit).id
    if wanted not in directory.tokens:
        raise CorgiError("unknown-token", f"there is no token {wanted.hex()}")
    gone = {wanted}
    for key, token in directory.tokens.items():
        if token.parent in gone:
            gone.add(key)
    return replace(directory, tokens={key: token for key, token in directory.tokens.items() if key not in gone})


def _confirm_tokens(directory: Directory, edit: Edit, _now_ms: int) -> Directory:
    """Confirm the restored tokens and passwords of a user, or of all."""
    tokens = {
        key: replace(token, unconfirmed=False)
        for key, token in directory.tokens.items()
        if token.unconfirmed and edit.user in ("", token.user)
    }
    users = {
        name: replace(user, unconfirmed=False)
        for name, user in directory.users.items()
        if user.unconfirmed and edit.user in ("", name)
    }
    if users:
        directory = replace(directory, users={**directory.users, **users})
    return replace(directory, tokens={**directory.tokens, **tokens}) if tokens else directory


_EDITS: dict[str, Callable[[Directory, Edit, int], Directory]] = {
    "add-user": _add_user,
    "update-user": _update_user,
    "remove-user": _remove_user,
    "put-credential": _put_credential,
    "drop-credential": _drop_credential,
    "grant": _grant,
    "revoke": _revoke,
    "create-token": _create_token,
    "revoke-token": _revoke_token,
    "end-sessions": _end_sessions,
    "rotate-password": _rotate_password,
    "drop-old-password": _drop_old_password,
    "confirm-tokens": _confirm_tokens,
}
