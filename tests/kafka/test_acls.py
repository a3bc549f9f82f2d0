"""Matching of rules by Kafka's ACL filters."""

import pytest

from corgi.broker.kafka.acls import ALLOW, ANY, LITERAL, MATCH, PREFIXED, Entry, Filter

TOPIC, READ = 2, 3
RULES = [("orders", LITERAL), ("or", PREFIXED), ("orders-old", PREFIXED), ("*", LITERAL), ("other", LITERAL)]


@pytest.mark.parametrize(
    ("name", "pattern", "meant"),
    [
        (None, ANY, RULES),
        ("orders", ANY, [("orders", LITERAL)]),
        ("or", LITERAL, []),
        ("or", PREFIXED, [("or", PREFIXED)]),
        (None, PREFIXED, [("or", PREFIXED), ("orders-old", PREFIXED)]),
        ("orders", MATCH, [("orders", LITERAL), ("or", PREFIXED), ("*", LITERAL)]),
    ],
)
def test_filter_matches_rules_by_name(name: str | None, pattern: int, meant: list[tuple[str, int]]) -> None:
    wanted = Filter(TOPIC, name, pattern, None, None, ANY, ANY)
    entries = [Entry(TOPIC, rule, kind, "User:alice", "*", READ, ALLOW) for rule, kind in RULES]
    assert [(entry.name, entry.pattern) for entry in entries if wanted.takes(entry)] == meant
