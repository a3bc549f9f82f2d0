"""Access rules in the form of Kafka's admin APIs: its numbers, filters and principal names."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from corgi.auth.access import ANY_NAME, CLUSTER_NAME, Access, Kind, Rule
from corgi.kafka.errors import Code

REFUSALS = {
    Kind.TOPIC: Code.TOPIC_AUTHORIZATION_FAILED,
    Kind.GROUP: Code.GROUP_AUTHORIZATION_FAILED,
    Kind.CLUSTER: Code.CLUSTER_AUTHORIZATION_FAILED,
    Kind.TRANSACTIONAL_ID: Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
}
NOT_ASKED = -(1 << 31)  # the authorized operations field if the client did not request it
ANY, MATCH = 1, 2  # ANY is a wildcard in every numeric field; MATCH is a pattern type
LITERAL, PREFIXED = 3, 4
DENY, ALLOW = 2, 3
RESOURCES = range(ANY, 8)  # all of Kafka's resource types, including those without rules here
OPERATIONS = range(ANY, 16)
PATTERNS = (ANY, MATCH, LITERAL, PREFIXED)
EVERY_HOST = "*"
_USER = "User:"


class Entry(NamedTuple):
    """One rule."""

    resource: int
    name: str
    pattern: int
    principal: str
    host: str
    operation: int
    permission: int


class Filter(NamedTuple):
    """A filter for rules. None and ANY are wildcards."""

    resource: int
    name: str | None
    pattern: int
    principal: str | None
    host: str | None
    operation: int
    permission: int

    @property
    def sound(self) -> bool:
        """Whether all of its numbers are valid."""
        return (
            self.resource in RESOURCES
            and self.operation in OPERATIONS
            and self.permission in (ANY, DENY, ALLOW)
            and self.pattern in PATTERNS
        )

    def takes(self, entry: Entry) -> bool:
        """Return whether the rule matches the filter."""
        return (
            self.resource in (ANY, entry.resource)
            and self.principal in (None, entry.principal)
            and self.host in (None, entry.host)
            and self.operation in (ANY, entry.operation)
            and self.permission in (ANY, entry.permission)
            and self._names(entry)
        )

    def _names(self, entry: Entry) -> bool:
        if self.pattern in (LITERAL, PREFIXED) and self.pattern != entry.pattern:
            return False
        if self.name is None or self.name == entry.name:
            return True
        if self.pattern != MATCH:
            return False
        return entry.name == ANY_NAME if entry.pattern == LITERAL else self.name.startswith(entry.name)


def entries(access: Access) -> Iterator[Entry]:
    """Yield all rules. Superusers are not rules."""
    for rule in access.rules:
        yield _entry(rule)


def _entry(rule: Rule) -> Entry:
    name = CLUSTER_NAME if rule.kind == Kind.CLUSTER else rule.name
    pattern = PREFIXED if rule.prefix else LITERAL
    permission = ALLOW if rule.allow else DENY
    return Entry(rule.kind, name, pattern, _USER + rule.user, EVERY_HOST, rule.operation, permission)
