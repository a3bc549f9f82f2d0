"""Changes of the user directory, for all protocols: authorization, validation, and the USERS command.

A change is reported once every connected node enforces it, so a new token works on any node at once. A node that does
not confirm within SPREAD_S is not waited for.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from math import ceil, inf

from msgspec.structs import replace

from corgi.base import levels
from corgi.base.auth import directory as limits
from corgi.base.auth.access import ANONYMOUS, ANYBODY, CLUSTER_NAME, Kind, Operation
from corgi.base.auth.credentials import HASHES, parse_credential
from corgi.base.auth.directory import (
    UNCHANGED,
    Edit,
    Owner,
    RuleRecord,
    TokenRecord,
    UserCopy,
    mechanism_of,
    salting_of,
)
from corgi.base.auth.policy import Policy, record_of, rule_of
from corgi.base.auth.providers import is_subject, lockout_of
from corgi.base.auth.roles import NAME_CHARACTERS_MAX
from corgi.base.auth.security import check_user_name
from corgi.base.auth.tokens import SECRET_BYTES
from corgi.base.cluster.command import CommandKind
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId
from corgi.base.topics.topic_names import check_topic_name
from corgi.broker.access.authority import Authority, Caller
from corgi.broker.access.entries import Entry
from corgi.broker.service.bounds import check_range
from corgi.broker.service.dates import required
from corgi.broker.service.fence import Unfenced
from corgi.broker.service.futures import Future
from corgi.broker.service.host import ServiceHost
from corgi.broker.service.waits import write
from corgi.broker.users.audit import audit_batch, entry_of
from corgi.broker.users.audit_budget import AuditBudget
from corgi.broker.users.copy import DirectoryCopy
from corgi.core.state.metadata.directory import Change, changed, encode_change
from corgi.core.state.outcomes import Outcome

META_GROUP = GroupId(0)
SPREAD_S = 1.0
SUBMIT_S = 10.0
AGING_RETRY_S = 60.0
EDITS_MAX = 1_000
TOKEN_EDITS_MAX = 10  # any user may make them, and each takes a pass over all tokens on every replica
LIFETIME_MS_MAX = 10 * 366 * 86_400_000
TEXT_BYTES_MAX = 255  # of a token's key, consumer group and description
BYTES_PER_S_MIN = 1_024
QUOTA_MAX = 2**40
VERSION_MAX = 2**62


class Changes:
    """Submits changes on behalf of callers."""

    def __init__(self, host: ServiceHost, authority: Authority, copy: DirectoryCopy) -> None:
        self._host = host
        self._authority = authority
        self._copy = copy
        self._budget = AuditBudget()
        self._seeding: Future[None] | None = None
        self._ages_at = -inf

    def submit(self, caller: Caller, request: str, edits: Sequence[Edit], timeout_s: float) -> Future[list[Edit]]:
        """Apply edits atomically. The future has them as submitted. If this raises CorgiError, nothing was changed."""
        check_range("number of edits", len(edits), 1, EDITS_MAX)
        check_range("number of token edits", sum("token" in edit.action for edit in edits), 0, TOKEN_EDITS_MAX)
        if not all(self._is_own_token(caller, edit) for edit in edits):
            self.authorize(caller, request)
        edits = [self._completed(caller, edit) for edit in edits]
        for edit in edits:
            self.validate(edit)
            self._check_lockouts(edit)
        level = self._host.groups[META_GROUP].level
        ended = [Edit("end-sessions", edit.user) for edit in edits if self._replaces_password(edit)]
        edits += [edit for edit in ended if edit not in edits]
        # An inbox creates tokens all day. They grant nothing new, and would push real changes out of the audit log.
        audited = [edit for edit in edits if not (edit.token and edit.token.topic and self._is_own_token(caller, edit))]
        users = self._authority.directory.users
        owners = [Edit("update-user", edit.token.user) for edit in edits if edit.token and edit.token.user in users]
        all_edits = (*owners, *edits, *self._kept_lockouts(edits))  # ``owners`` fail if one was just removed
        change = Change(all_edits, keep_admin=self._needs_admin())
        change = replace(change, session=Owner(caller.principal.user, caller.connected_at))
        self._check_administrator(change, level)
        written = self._submit(caller, change, list(map(entry_of, audited)), timeout_s)
        return self._host.driver.start(self._complete(caller, edits, written))

    def _replaces_password(self, edit: Edit) -> bool:
        """Return whether an edit is a change of password. Kafka's clients may also add one for another mechanism."""
        if edit.action != "put-credential":
            return edit.action == "update-user" and bool(edit.credentials)
        user = self._authority.directory.users.get(edit.user)
        others = set() if user is None else set(user.credentials) - set(edit.credentials)
        return not set(map(mechanism_of, others)).isdisjoint(map(mechanism_of, edit.credentials))

    def _check_administrator(self, change: Change, level: levels.Level) -> None:
        """Refuse a change that leaves only administrators who cannot log in.

        The replicas also keep the last administrator, but they count every one, since providers are not replicated.
        """
        files, directory = self._authority.policy.files, self._authority.directory
        if not change.keep_admin or not any(map(_may_end_administrator, change.edits)):
            return
        try:
            after = changed(directory, replace(change, first_admin=files.first_admin), self._host.wall_ms(), level)
        except CorgiError:
            return  # the replicas decide, since this node's directory may be out of date
        if not Policy(files, after).has_administrator and Policy(files, directory).has_administrator:
            text = "this change would leave the cluster without an administrator who can log in"
            raise CorgiError("last-administrator", text)

    def _check_lockouts(self, edit: Edit) -> None:
        """Refuse a lockout that misspells the provider. It would be reported as done, and lock nobody out."""
        files = self._authority.policy.files
        if edit.action != "grant" or not files.providers:
            return
        for rule in edit.rules:
            is_lockout = is_subject(rule.user) and rule == record_of(lockout_of(rule.user))
            if is_lockout and files.provider_of(rule.user) is None:
                names = " or ".join([provider.user_name("SUBJECT") for provider in files.providers])
                raise CorgiError("invalid-argument", f"{rule.user!r} belongs to no identity provider; write {names}")

    def _kept_lockouts(self, edits: Sequence[Edit]) -> list[Edit]:
        """Return edits that lock removed subjects out again. Otherwise they would regain the rights of their groups."""
        removed = [edit.user for edit in edits if edit.action == "remove-user"]
        locked = filter(self._authority.policy.is_locked_out, removed)
        return [Edit("grant", rules=(record_of(lockout_of(name)),)) for name in locked]

    async def _complete(self, caller: Caller, edits: list[Edit], written: Future[None]) -> list[Edit]:
        ends_own = any(edit.action == "end-sessions" and edit.user == caller.principal.user for edit in edits)
        with self._sparing(caller) if ends_own else nullcontext():
            await written
            await self._outlast_removals([edit.user for edit in edits if edit.action == "add-user"])
        return edits

    def import_files(self, caller: Caller, request: str, timeout_s: float) -> Future[None]:
        """Copy this node's configured users and rules into the directory. Raises CorgiError."""
        self.authorize(caller, request)
        policy = self._authority.policy
        if policy.directory.imported:
            raise CorgiError("user-exists", "the users of the configuration files were already imported")
        if not policy.file_users and not policy.file_rules:
            raise CorgiError("invalid-argument", f"the configuration of node {self._host.options.node} has no users")
        users = [policy.users[name] for name in sorted(policy.file_users)]
        edits = [
            Edit(
                "add-user", user.name, tuple(map(str, user.credentials.values())), user.name in policy.access.superusers
            )
            for user in users
        ]
        rules = tuple([record_of(rule) for rule in policy.access.rules if rule in policy.file_rules])
        change = Change(
            (*edits, Edit("grant", rules=rules)),
            keep_admin=self._authority.policy.files.native == "required",
            imports=True,
            restricts_anonymous=policy.restricts_anonymous,
        )
        entry = ("import-users", "", f"{len(rules)} rules and the users {', '.join([user.name for user in users])}")
        return self._submit(caller, change, [entry], timeout_s)

    def copy(self, caller: Caller, copy: UserCopy, timeout_s: float) -> Future[None]:
        """Apply changes from the cluster that this one is a standby of. Raises CorgiError."""
        _validate_copy(copy)
        edits = [
            *[Edit("remove-user", name) for name, _ in copy.removed],
            *[
                Edit("update-user", one.name, one.credentials, one.admin, one.connections, one.bytes_per_s)
                for one in copy.users
            ],
            *([Edit("revoke", rules=copy.revoked)] if copy.revoked else []),
            *([Edit("grant", rules=copy.granted)] if copy.granted else []),
        ]
        check_range("number of edits", len(edits), 1, EDITS_MAX)
        for edit in edits:
            self.validate(edit)
        entries = [
            ("copy-user" if action == "update-user" else action, subject, detail)
            for action, subject, detail in map(entry_of, edits)
        ]
        session = Owner(caller.principal.user, caller.connected_at)
        change = Change(keep_admin=self._needs_admin(), session=session, copy=copy)
        return self._submit(caller, change, entries, timeout_s)

    def audit(self, caller: Caller, entry: Entry) -> None:
        """Record a change that is not one of the directory, if the cluster has users."""
        if not self._authority.directory.version:
            return
        if (admitted := self._budget.admit(caller.principal.user, entry, self._host.clock.now())) is not None:
            body = encode_change(Change(), audit_batch(caller, [admitted], self._host.wall_ms()))
            self._host.submit(
                META_GROUP,
                CommandKind.USERS,
                body,
                self._audited,
                timeout_s=SUBMIT_S,
                frees_space=True,
                fence=Unfenced.COPY,
            )

    def seed(self) -> None:
        """Copy the first administrator into an empty directory, so that nodes that join later know it."""
        admin = self._authority.policy.files.first_admin
        meta = self._host.groups[META_GROUP]
        if admin is None or not meta.replica.leading or meta.is_gated:
            return
        if self._seeding is None or self._seeding.done:
            entry = ("add-user", admin.name, "the first administrator")
            self._seeding = self._submit(None, Change(), [entry], SUBMIT_S)

    def age_passwords(self, now: float) -> None:
        """Submit an empty change if an old password lacks its expiry or has reached it. Every replica applies that."""
        meta, expiries = self._host.groups[META_GROUP], self._authority.policy.old_passwords
        if now < self._ages_at or not meta.replica.leading:
            return
        self._ages_at = now + AGING_RETRY_S
        now_ms = self._host.timekeeper.bounds_ms()[0]
        if due := [name for name, until_ms in expiries.items() if until_ms <= now_ms]:
            entries = [("drop-old-password", name, "it has expired") for name in due if expiries[name]]
            _ = self._submit(None, Change(), entries[:EDITS_MAX], SUBMIT_S)

    def authorize(self, caller: Caller, request: str) -> None:
        """Raise CorgiError "permission-denied" unless the caller may manage users."""
        if not caller.permits(request, Operation.ALTER, Kind.CLUSTER, CLUSTER_NAME):
            user = caller.principal.user
            raise CorgiError("permission-denied", f"the user {user!r} lacks the permission alter on the cluster")

    def validate(self, edit: Edit) -> None:
        """Raise CorgiError if an edit is malformed, or concerns a user of the configuration file."""
        if edit.action in ("create-token", "revoke-token"):
            self._validate_token(edit)
            return
        if edit.token is not None:
            raise CorgiError("invalid-argument", f"the action {edit.action} takes no token")
        for rule in edit.rules:
            _validate_rule(rule)
        if edit.action in ("grant", "revoke"):
            return
        if edit.action == "confirm-tokens":
            if edit.user not in ("", ANONYMOUS) and edit.user not in self._authority.policy.users:
                raise CorgiError("unknown-user", f"there is no user {edit.user[:TEXT_BYTES_MAX]!r}")
            return
        check_user_name(edit.user)
        if edit.user in self._authority.policy.file_users:
            raise CorgiError(
                "user-exists" if edit.action == "add-user" else "invalid-argument",
                f"the user {edit.user!r} is defined in the configuration file; to manage it at run time, first run: "
                "corgi user import",
            )
        is_outside = self._authority.policy.files.provider_of(edit.user) is not None
        if is_outside and edit.credentials and edit.action != "drop-credential":
            raise CorgiError("invalid-argument", f"{edit.user!r} belongs to an identity provider, and has no password")
        _validate_settings(edit)

    def _validate_token(self, edit: Edit) -> None:
        token = edit.token
        if token is None or edit.rules or edit.credentials:
            raise CorgiError("invalid-argument", f"the action {edit.action} takes only a token")
        if edit.action == "revoke-token":
            return
        if len(token.digest) != SECRET_BYTES:
            raise CorgiError("invalid-argument", f"a token's digest must have {SECRET_BYTES} bytes")
        if token.user == ANONYMOUS and not token.topic:
            raise CorgiError("invalid-argument", "this connection has not logged in: name the user of the token")
        if self._authority.policy.files.provider_of(token.user) is not None:
            text = "an identity from a provider cannot have tokens, which would outlast its login; name a local user"
            raise CorgiError("invalid-argument", text)
        if token.user != ANONYMOUS and token.user not in self._authority.policy.users:
            raise CorgiError("unknown-user", f"there is no user {token.user[:TEXT_BYTES_MAX]!r}")
        if token.topic:
            check_topic_name(token.topic)
        if not bool(token.topic) == bool(token.key) == bool(token.group):
            raise CorgiError("invalid-argument", "a token for one queue needs a topic, a key and a consumer group")
        for name, size in (("key", len(token.key)), ("group", len(token.group.encode()))):
            check_range(f"length of the token's {name}", size, 0, TEXT_BYTES_MAX)
        if len(token.description.encode()) > TEXT_BYTES_MAX or not token.description.isprintable():
            raise CorgiError("invalid-argument", f"a description is one line of at most {TEXT_BYTES_MAX} bytes")

    def _is_own_token(self, caller: Caller, edit: Edit) -> bool:
        token, user = edit.token, caller.principal.user
        if token is None or caller.queue is not None:
            return False
        if edit.action == "revoke-token":
            stored = self._authority.directory.tokens.get(token.id)
            return stored is not None and stored.user == user
        return edit.action == "create-token" and token.user in ("", user)

    def _completed(self, caller: Caller, edit: Edit) -> Edit:
        """Give a new token its owner and expiry. One made with another token does not outlive it."""
        token = edit.token
        if token is None or edit.action != "create-token":
            return edit if token is None else replace(edit, token=TokenRecord(token.digest, "", 0))
        check_range("token's lifetime in ms", token.expires_ms, 1, LIFETIME_MS_MAX)
        expires_ms = required(self._host.timekeeper.date_ms()) + token.expires_ms
        parent = caller.principal.token
        token = replace(
            token, user=token.user or caller.principal.user, expires_ms=expires_ms, parent=b"", unconfirmed=False
        )
        if parent is not None and not caller.has(Operation.ALTER, Kind.CLUSTER, CLUSTER_NAME):
            token = replace(token, expires_ms=min(expires_ms, parent.expires_ms), parent=parent.id)
        return replace(edit, token=token)

    async def _outlast_removals(self, added: Sequence[str]) -> None:
        """Wait for the end of the second in which the names of added users were freed.

        A certificate's time is in whole seconds, so one from that second could be the former user's.
        """
        while True:
            users = self._authority.directory.users
            since_ms = max([users[name].since for name in added if name in users], default=0)
            wait_s = ceil(since_ms / 1000) - self._host.wall_ms() / 1000
            if not 0 < wait_s <= 1:
                return
            elapsed: Future[None] = Future()
            self._authority.after(wait_s, elapsed.finish)
            await elapsed

    @contextmanager
    def _sparing(self, caller: Caller) -> Iterator[None]:
        """Keep the caller's connection open while it ends the other sessions of its own user."""
        caller.spared = True
        try:
            yield
            caller.connected_at = self._authority.directory.version
        finally:
            caller.spared = False

    def _needs_admin(self) -> bool:
        """Return whether the cluster depends on the administrators of the directory."""
        policy = self._authority.policy
        enforced = policy.files.native == "required" or bool(policy.files.mechanisms) or policy.directory.imported
        return enforced and policy.access.superusers.isdisjoint(policy.file_users)

    def _submit(self, caller: Caller | None, change: Change, entries: list[Entry], timeout_s: float) -> Future[None]:
        host = self._host
        authority = self._authority
        if not authority.directory.version:
            secret = authority.random_bytes(SECRET_BYTES)
            change = replace(change, secret=secret, first_admin=authority.policy.files.first_admin)
        body = encode_change(change, audit_batch(caller, entries, host.wall_ms()))
        # Programs create tokens all day, which would use up the part of a full disk that is kept for deletions.
        adds_token = any(edit.action == "create-token" for edit in change.edits)
        return host.driver.start(self._write(body, timeout_s, frees_space=not adds_token))

    async def _write(self, body: bytes, timeout_s: float, *, frees_space: bool) -> None:
        kind = CommandKind.USERS
        outcome = await write(
            self._host, META_GROUP, kind, body, timeout_s=timeout_s, frees_space=frees_space, fence=Unfenced.REQUEST
        )
        enforced: Future[None] = Future()
        self._copy.spread(int(outcome.detail), SPREAD_S, enforced.finish)
        await enforced

    def _audited(self, outcome: Outcome) -> None:
        if outcome.error:
            self._host.count("audit_records_failed")


def _may_end_administrator(edit: Edit) -> bool:
    """Return whether an edit needs the check. A lockout does not, since it must stop even the last administrator."""
    return edit.action in ("remove-user", "drop-credential") or (edit.action == "update-user" and edit.admin is False)


def _validate_copy(copy: UserCopy) -> None:
    """Check the parts of a copy that an edit does not have."""
    check_range("length of the source's name", len(copy.origin.source.encode()), 1, TEXT_BYTES_MAX)
    check_range("source's version", copy.origin.version, 0, VERSION_MAX)
    check_range("number of users", len(copy.users), 0, limits.COPIED_USERS_MAX)
    check_range("number of removals", len(copy.removed), 0, limits.COPIED_REMOVALS_MAX)
    check_range("number of rules", len(copy.granted) + len(copy.revoked), 0, limits.COPIED_RULES_MAX)
    for user in copy.users:
        _validate_settings(Edit("update-user", user.name, user.old_credentials))
        if not set(map(salting_of, user.old_credentials)) <= set(map(salting_of, user.credentials)):
            raise CorgiError("invalid-argument", "an old password must have the salts of the current one")
        check_range("quota", min(user.connections, user.bytes_per_s), 0, QUOTA_MAX)
        for version in (user.since, user.sessions_since):
            check_range("version of a user", version, 0, copy.origin.version)
    for _, removal in copy.removed:
        check_range("version of a removal", removal.version, 0, copy.origin.version)
        if len(removal.namespaces) > len(Kind) or not set(removal.namespaces) <= set(Kind):
            raise CorgiError("invalid-argument", "a removal has an unknown resource type")


def _validate_settings(edit: Edit) -> None:
    if edit.action == "drop-credential":
        mechanisms = list(edit.credentials)
    else:
        mechanisms = [mechanism_of(str(parse_credential(text))) for text in edit.credentials]
    if len(set(mechanisms)) != len(mechanisms) or not HASHES.keys() >= set(mechanisms):
        raise CorgiError("invalid-argument", "a user has at most one credential per SCRAM mechanism")
    if edit.action in ("put-credential", "drop-credential", "rotate-password") and not mechanisms:
        raise CorgiError("invalid-argument", f"the action {edit.action} needs a credential")
    check_range("connection quota", edit.connections, UNCHANGED, QUOTA_MAX)
    if edit.bytes_per_s not in (UNCHANGED, 0):
        check_range("quota in bytes per second", edit.bytes_per_s, BYTES_PER_S_MIN, QUOTA_MAX)


def _validate_rule(record: RuleRecord) -> None:
    if record.user not in (ANYBODY, ANONYMOUS):
        check_user_name(record.user)
    if not record.name or not record.name.isprintable() or len(record.name) > NAME_CHARACTERS_MAX:
        raise CorgiError("invalid-argument", f"a rule's name must be one line of 1 to {NAME_CHARACTERS_MAX} characters")
    try:
        rule = rule_of(record)
    except ValueError:
        raise CorgiError("invalid-argument", "a rule has an unknown operation or resource type") from None
    if rule.kind == Kind.CLUSTER and (rule.prefix or rule.name != CLUSTER_NAME):
        raise CorgiError("invalid-argument", f"the name of the cluster in a rule is {CLUSTER_NAME}")
