"""The users and rules in force on a node: its configuration file combined with the replicated directory.

File users and rules apply until they are imported. The first administrator applies until the directory's first change,
which copies it. A policy never changes; the node builds a new one when the directory's users or rules change.
"""

import hmac
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import lru_cache
from typing import NamedTuple

from corgi.base.auth.access import ANYBODY, Access, Consumer, Kind, Operation, Rule
from corgi.base.auth.credentials import Credential, parse_credential
from corgi.base.auth.directory import USERS_MAX, Directory, RuleRecord, UserRecord
from corgi.base.auth.providers import OutsideIdentity, OutsideName, lockout_of
from corgi.base.auth.security import Decoys, Mode, Security, User


class Quotas(NamedTuple):
    """The limits of a user on each node. 0 means none."""

    connections: int
    bytes_per_s: int


class Policy:
    """Answers who exists, how they log in, and what they may do.

    Attributes:
        users: All users by name.
        file_users: The names of those that come from the configuration file.
        file_rules: The rules that come from the configuration file.
        old_passwords: When each user's old password expires, or 0 if that is not decided yet.
        has_rules: False while only a configuration file without rules applies, which allows everything.
    """

    def __init__(
        self,
        files: Security,
        directory: Directory,
        source_of: Callable[[str], str | None] = lambda _: None,
        stored_consumer: Callable[[str], Consumer | None] = lambda _: None,
        results_consumer: Callable[[str], Consumer | None] = lambda _: None,
        queue_of: Callable[[str], str] = lambda _: "",
    ) -> None:
        self.files = files
        self.directory = directory
        from_files = {} if directory.imported else files.users
        file_access = None if directory.imported else files.access
        records = directory.users
        if not directory.version and files.first_admin is not None:
            records = {files.first_admin.name: files.first_admin}
        self.users = {**from_files, **{name: _user(record) for name, record in records.items()}}
        self.old_passwords = {name: one.old_until_ms for name, one in records.items() if one.old_credentials}
        self.file_users = frozenset(from_files.keys() - records.keys())
        self.file_rules = frozenset(() if file_access is None else file_access.rules)
        self.restricts_anonymous = file_access is not None or directory.restricts_anonymous
        self.has_rules = file_access is not None or bool(directory.version or records)
        admins = [
            name
            for name, user in self.users.items()
            if user.superuser or (name in self.file_users and (file_access is None or name in file_access.superusers))
        ]
        rules = (*(file_access.rules if file_access else ()), *map(rule_of, directory.rules))
        former = [(kind, name) for name, one in directory.removed.items() for kind in one.namespaces]
        self.access = Access(
            rules, admins, frozenset(records), former, source_of, stored_consumer, results_consumer, queue_of
        )
        denied = filter(None, [OutsideName.parse(rule.user) for rule in rules if not rule.allow])
        self._with_denied_groups = {name.provider for name in denied if name.kind == "group"}  # providers
        self._decoys = Decoys(self.users.values(), directory.secret)

    def credential(self, mechanism: str, name: str) -> Credential:
        """Return the user's credential or a decoy. Both take the same time."""
        decoy = self._decoys.of(mechanism, name)
        user = self.users.get(name)
        found = None if user is None else user.credential(mechanism)
        return decoy if found is None else found

    def entries_of(self, identity: OutsideIdentity) -> tuple[str, ...]:
        """Return the names whose rights an outside identity has: those that are users, or have rules."""
        names = (identity.user, *identity.groups)
        return tuple([name for name in names if name in self.users or self.access.rules_of(name)])

    def quotas_of(self, entries: Iterable[str]) -> Quotas:
        """Return the lowest quotas that any of these users has."""
        users = [self.users[name] for name in entries if name in self.users]
        connections = min([user.connections for user in users if user.connections], default=0)
        bytes_per_s = min([user.bytes_per_s for user in users if user.bytes_per_s], default=0)
        return Quotas(connections, bytes_per_s)

    def is_locked_out(self, name: str) -> bool:
        """Return whether an operator has locked out this subject of a provider."""
        return self.files.provider_of(name) is not None and lockout_of(name) in self.access.rules_of(name)

    def may_escape_denial(self, identity: OutsideIdentity) -> bool:
        """Return whether a deny rule could apply to a group that the token omits. None applies to an administrator."""
        name = OutsideName.parse(identity.user) if identity.omits_groups else None
        if name is None or name.provider not in self._with_denied_groups:
            return False
        return self.access.superusers.isdisjoint(self.entries_of(identity))

    def why_no_login(self, name: str) -> str:
        """Return why no login can have the rights of a user with a provider's form of name, or an empty string."""
        outside = OutsideName.parse(name)
        if outside is None:
            return ""
        provider = self.files.provider_of(name)
        if provider is not None and not outside.is_well_formed:
            return f"write {provider.user_name('SUBJECT')} or {provider.group_name('GROUP')}"
        if provider is not None:
            return "it is locked out" if self.is_locked_out(name) else ""
        has_password = name in self.users and bool(self.users[name].credentials)
        if has_password or any(token.user == name for token in self.directory.tokens.values()):
            return ""  # a local user
        names = ", ".join([one.name for one in self.files.providers]) or "none"
        return f"this node has no identity provider {outside.provider!r} (it has: {names})"

    @property
    def has_administrator(self) -> bool:
        """Whether somebody can log in as an administrator."""
        return not all(map(self.why_no_login, self.access.superusers))

    def key(self, purpose: bytes) -> bytes:
        """Return a key that no user knows. All nodes with the same directory and files derive the same one."""
        secret = self.directory.secret or b"".join(
            sorted([one.server_key for user in self.users.values() for one in user.credentials.values()])
        )
        return hmac.digest(secret, purpose, "sha256")

    def kafka_mode(self, listener: str) -> Mode:
        """Return how a Kafka listener enforces the rules."""
        if self.files.kafka is not None:
            return self.files.kafka
        return "required" if listener in self.files.mechanisms or self.restricts_anonymous else self.files.native

    def takes_from(self, before: Policy, user: str) -> bool:
        """Return whether the user may have lost a permission since ``before``."""
        if user in self.access.superusers:
            return False
        if user in before.access.superusers:
            return True
        old, new = ({*one.access.rules_of(user), *one.access.rules_of(ANYBODY)} for one in (before, self))
        return any(rule.allow for rule in old - new) or any(not rule.allow for rule in new - old)


@lru_cache(maxsize=2 * USERS_MAX)
def _user(record: UserRecord) -> User:
    credentials = {one.mechanism: one for one in map(parse_credential, record.credentials)}
    for old in map(parse_credential, record.old_credentials):
        credentials[old.mechanism] = replace(credentials[old.mechanism], old=old)
    quotas = record.connections, record.bytes_per_s
    return User(record.name, credentials, record.admin, *quotas, record.since, record.sessions_since)


@lru_cache(maxsize=4 * USERS_MAX)
def rule_of(record: RuleRecord) -> Rule:
    """Convert a stored rule. Raises ValueError for an unknown operation or resource type."""
    return Rule(record.user, record.allow, Operation(record.operation), Kind(record.kind), record.name, record.prefix)


def record_of(rule: Rule) -> RuleRecord:
    """Convert a rule to its stored form."""
    return RuleRecord(rule.user, rule.allow, int(rule.operation), int(rule.kind), rule.name, rule.prefix)
