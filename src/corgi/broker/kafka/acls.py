"""Access rules in the form of Kafka's admin APIs: its numbers, filters and principal names."""

from typing import NamedTuple

from corgi.base.auth.access import ANY_NAME, CLUSTER_NAME, Kind, Rule
from corgi.base.auth.directory import RuleRecord
from corgi.base.errors import BY_CODE, CorgiError
from corgi.broker.kafka.errors import Code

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
CHANGE_TIMEOUT_S = 10.0
_USER = "User:"
_CHANGE_CODES = {
    0: Code.NONE,
    BY_CODE["invalid-argument"].number: Code.INVALID_REQUEST,
    BY_CODE["unknown-user"].number: Code.RESOURCE_NOT_FOUND,
    BY_CODE["permission-denied"].number: Code.CLUSTER_AUTHORIZATION_FAILED,
    BY_CODE["unsupported-version"].number: Code.POLICY_VIOLATION,
    BY_CODE["last-administrator"].number: Code.POLICY_VIOLATION,
    BY_CODE["directory-full"].number: Code.POLICY_VIOLATION,
}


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


def record_from(entry: Entry) -> RuleRecord:
    """Convert a rule to create. Raises CorgiError "invalid-argument" for what Corgi's rules cannot express."""
    if not entry.principal.startswith(_USER):
        raise CorgiError("invalid-argument", f"a principal must start with {_USER}")
    if entry.host != EVERY_HOST:
        raise CorgiError("invalid-argument", f"rules for single hosts are not supported: use the host {EVERY_HOST}")
    if entry.pattern not in (LITERAL, PREFIXED) or entry.permission not in (DENY, ALLOW):
        raise CorgiError("invalid-argument", "a rule must be literal or prefixed, and must allow or deny")
    user, allow = entry.principal.removeprefix(_USER), entry.permission == ALLOW
    return RuleRecord(user, allow, entry.operation, entry.resource, entry.name, entry.pattern == PREFIXED)


def change_code(error: int) -> Code:
    """Return Kafka's code for the result of a change of users or rules."""
    return _CHANGE_CODES.get(error, Code.REQUEST_TIMED_OUT)


def entry_of(rule: Rule) -> Entry:
    """Convert a rule to Kafka's form."""
    name = CLUSTER_NAME if rule.kind == Kind.CLUSTER else rule.name
    pattern = PREFIXED if rule.prefix else LITERAL
    permission = ALLOW if rule.allow else DENY
    return Entry(rule.kind, name, pattern, _USER + rule.user, EVERY_HOST, rule.operation, permission)
