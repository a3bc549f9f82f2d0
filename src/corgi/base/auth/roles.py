"""Roles: the short way to write access rules. A role is not stored; it expands to the rules that Kafka's tools show.

A pattern is a name, a prefix followed by ``*``, or ``*`` alone.
"""

from collections.abc import Collection, Iterable, Iterator

from corgi.base.auth.access import ANY_NAME, CLUSTER_NAME, NAMESPACES, Kind, Operation, Rule
from corgi.base.errors import CorgiError

NAME_CHARACTERS_MAX = 1_000
_PUBLISH = (Operation.WRITE, Operation.CREATE)
_MONITOR = (
    (Operation.DESCRIBE, Kind.CLUSTER, CLUSTER_NAME),
    (Operation.DESCRIBE_CONFIGS, Kind.CLUSTER, CLUSTER_NAME),
    (Operation.DESCRIBE, Kind.TOPIC, ANY_NAME),
    (Operation.DESCRIBE_CONFIGS, Kind.TOPIC, ANY_NAME),
    (Operation.DESCRIBE, Kind.GROUP, ANY_NAME),
    (Operation.DESCRIBE, Kind.TRANSACTIONAL_ID, ANY_NAME),
)


def expand(
    user: str,
    *,
    monitor: bool = False,
    publish: Iterable[str] = (),
    consume: Iterable[str] = (),
    groups: Iterable[str] = (),
    view_jobs: Iterable[str] = (),
    transactional_ids: Iterable[str] = (),
) -> list[Rule]:
    """Return the rules of these roles. Raises CorgiError "invalid-argument" for a malformed pattern."""
    rules = [Rule(user, True, *one) for one in _MONITOR] if monitor else []
    for patterns, kind, operations in (
        (publish, Kind.TOPIC, _PUBLISH),
        (consume, Kind.TOPIC, (Operation.READ,)),
        (groups, Kind.GROUP, (Operation.READ,)),
        (view_jobs, Kind.GROUP, (Operation.DESCRIBE,)),
        (transactional_ids, Kind.TRANSACTIONAL_ID, (Operation.WRITE,)),
    ):
        rules += [Rule(user, True, operation, kind, *_parse(one)) for one in patterns for operation in operations]
    return rules


def own_names(user: str, kind: Kind) -> list[Rule]:
    """Return the rules for the consumer groups or transactional names that are named after a user: NAME and NAME.*."""
    operation = NAMESPACES[kind]
    return [Rule(user, True, operation, kind, user), Rule(user, True, operation, kind, f"{user}.", prefix=True)]


def describe(user: str, rules: Collection[Rule]) -> list[str]:
    """Return a user's rules as roles, such as "consume orders.*". Rules that form no role are spelled out."""
    left, roles = dict.fromkeys(rules), []
    for role, needed in _candidates(user, rules):
        if all(rule in left for rule in needed):
            roles.append(role)
            for rule in needed:
                del left[rule]
    for rule in left:
        name = "" if rule.kind == Kind.CLUSTER else f" {pattern_of(rule)}"
        roles.append(
            f"{'allow' if rule.allow else 'deny'} {rule.operation.name.lower()} {rule.kind.name.lower()}{name}"
        )
    return roles


def pattern_of(rule: Rule) -> str:
    """Return the pattern of a rule."""
    return rule.name + ANY_NAME if rule.prefix else rule.name


def _candidates(user: str, rules: Collection[Rule]) -> Iterator[tuple[str, list[Rule]]]:
    yield "monitor", expand(user, monitor=True)
    for role, kind, operations in (
        ("publish", Kind.TOPIC, _PUBLISH),
        ("consume", Kind.TOPIC, (Operation.READ,)),
        ("group", Kind.GROUP, (Operation.READ,)),
        ("view-jobs", Kind.GROUP, (Operation.DESCRIBE,)),
        ("transactional-id", Kind.TRANSACTIONAL_ID, (Operation.WRITE,)),
    ):
        for rule in rules:
            if rule.kind == kind and rule.operation == operations[0]:
                needed = [Rule(user, True, operation, kind, rule.name, rule.prefix) for operation in operations]
                yield f"{role} {pattern_of(rule)}", needed


def _parse(pattern: str) -> tuple[str, bool]:
    if pattern == ANY_NAME:
        return pattern, False
    name = pattern.removesuffix(ANY_NAME)
    if not name or ANY_NAME in name or not name.isprintable() or len(name) > NAME_CHARACTERS_MAX:
        raise CorgiError(
            "invalid-argument",
            f"{pattern[:100]!r} is not a valid pattern",
            hint="use a name, a prefix with * at its end (orders.*), or * alone",
        )
    return name, name != pattern
