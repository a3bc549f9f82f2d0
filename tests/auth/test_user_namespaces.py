"""Who owns a consumer group, a transactional name or a dead-letter topic, and what a removed user leaves behind."""

import pytest

from corgi.base import levels
from corgi.base.auth import directory as limits
from corgi.base.auth.access import NAMESPACES, Access, Kind, Operation, Rule
from corgi.base.auth.directory import EMPTY, Directory, Edit, Owner, TokenRecord
from corgi.base.auth.policy import Policy, record_of
from corgi.base.auth.roles import expand, own_names
from corgi.base.auth.security import Security, User
from corgi.base.errors import CorgiError
from corgi.base.levels import Level
from corgi.base.topics.part_names import dead_topic, name_prefix, retry_topic, source_of_letters
from corgi.broker.users.copy import difference, updated
from corgi.core.state.metadata.directory import Change, changed

NAMES = ("shop", "shop.web", "shop.europe", "shop.eu", "shop.eu.web", "shop.eu.de", "shop.eu.de.x", "shopping")


def grant(*rules: Rule) -> Edit:
    return Edit("grant", rules=tuple(map(record_of, rules)))


def add(*users: str) -> list[Edit]:
    rules = [rule for user in users for kind in NAMESPACES for rule in own_names(user, kind)]
    return [*[Edit("add-user", user) for user in users], grant(*rules)]


def after(*edits: Edit, before: Directory = EMPTY, now_ms: int = 1, level: Level = levels.NEWEST) -> Directory:
    return changed(before, Change(edits), now_ms, level)


def names_of(directory: Directory, user: str, kind: Kind) -> list[str]:
    access = Policy(Security(), directory).access
    return [name for name in NAMES if access.operations(user, kind, name)]


@pytest.mark.parametrize("kind", NAMESPACES)
@pytest.mark.parametrize("level", [levels.USERS, levels.NEWEST])
def test_each_name_is_in_one_namespace(kind: Kind, level: Level) -> None:
    directory = after(*add("shop.eu", "shop", "shop.eu.de"), level=level)
    assert names_of(directory, "shop", kind) == ["shop", "shop.web", "shop.europe"]
    assert names_of(directory, "shop.eu", kind) == ["shop.eu", "shop.eu.web"]
    assert names_of(directory, "shop.eu.de", kind) == ["shop.eu.de", "shop.eu.de.x"]


def test_a_user_name_alone_takes_nothing() -> None:
    directory = after(*add("shop"), Edit("add-user", "shop.web"), Edit("add-user", "shop.eu"))
    assert names_of(after(Edit("remove-user", "shop.eu"), before=directory), "shop", Kind.GROUP) == list(NAMES[:-1])


def test_explicit_rules_cross_namespaces_and_denials_apply_within() -> None:
    rules = [*expand("shop", groups=["shop.eu.*"]), Rule("shop", False, Operation.ALL, Kind.GROUP, "shop.web")]
    directory = after(*add("shop", "shop.eu"), grant(*rules))
    assert names_of(directory, "shop", Kind.GROUP) == ["shop", "shop.europe", *NAMES[4:7]]


def test_a_file_users_prefix_rule_is_taken_literally() -> None:
    files = Security([User("shop", {})], access=Access(own_names("shop", Kind.GROUP)))
    assert Policy(files, after(*add("shop.eu"))).access.may("shop", Operation.READ, Kind.GROUP, "shop.eu.web")


def test_the_redrive_group_is_not_taken_from_a_user_of_its_name() -> None:
    access = Policy(Security(), after(*add("shop", "shop.replay"))).access
    verdicts = [access.may("shop", Operation.READ, Kind.GROUP, name) for name in ("shop.replay", "shop.web.replay")]
    assert verdicts == [False, True]


@pytest.mark.parametrize("kind", NAMESPACES)
def test_a_removed_users_namespace_stays_closed(kind: Kind) -> None:
    before = after(*add("shop", "shop.eu"))
    directory = after(Edit("remove-user", "shop.eu"), before=before)
    assert names_of(directory, "shop", kind) == ["shop", "shop.web", "shop.europe"]
    assert names_of(directory, "shop.eu", kind) == []
    assert updated(before, difference(before, directory)) == directory


@pytest.mark.parametrize("removal", [Edit("remove-user", "ann"), Edit("drop-credential", "ann", ("SCRAM-SHA-256",))])
def test_a_later_user_records_when_its_name_was_freed(removal: Edit) -> None:
    first = after(Edit("add-user", "ann", ("SCRAM-SHA-256$x",)))
    assert first.users["ann"].since == 0
    second = after(removal, Edit("add-user", "ann"), before=first, now_ms=500)
    assert after(Edit("update-user", "ann", admin=True), before=second, now_ms=900).users["ann"].since == 500
    assert not second.removed


def test_a_forgotten_removal_still_bounds_later_users(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "REMOVALS_MAX", 2)
    directory = after(*add("a", "b", "c"))
    for now_ms, user in ((100, "c"), (200, "b"), (300, "a")):
        directory = after(Edit("remove-user", user), before=directory, now_ms=now_ms)
    assert set(directory.removed) == {"a", "b"}
    assert [one.since for one in after(*add("a", "c"), before=directory).users.values()] == [300, 100]


def test_nothing_is_recorded_below_the_feature_level() -> None:
    edits = (*add("a", "b"), Edit("remove-user", "a"), Edit("remove-user", "b"), *add("a"))
    directory = after(*edits, level=levels.USERS)
    assert (directory.removed, directory.users["a"].since) == ({}, 0)
    with pytest.raises(CorgiError, match="feature level 4"):
        after(Edit("end-sessions", "a"), before=directory, level=levels.USERS)


def test_an_ended_session_creates_no_more_tokens() -> None:
    token = Edit("create-token", token=TokenRecord(bytes(32), "ann", 10_000))
    before = after(*add("ann"), token)
    ended = after(Edit("end-sessions", "ann"), before=before)
    assert not ended.tokens
    with pytest.raises(CorgiError, match="sessions of 'ann' were ended"):
        changed(ended, Change((token,), session=Owner("ann", before.version)), 2)
    assert changed(ended, Change((token,), session=Owner("ann", ended.version)), 2).tokens


@pytest.mark.parametrize(
    ("name", "source"),
    [
        ("a.dead.g", "a"),
        ("a.retry.b.dead.g", "a.retry.b"),
        ("a.retry.c.dead.g", "a"),
        ("b.retry.eu", ""),
        ("a.deadline", None),
        (dead_topic("a", "g h"), None),
    ],
)
def test_a_name_has_at_most_one_source(name: str, source: str | None) -> None:
    assert source_of_letters(name, {"a", "a.retry.b"}) == source


@pytest.mark.parametrize(("source", "allowed"), [("a", True), (None, True), ("a.retry.b", False), ("", False)])
def test_only_the_recorded_source_opens_a_dead_letter_topic(source: str | None, allowed: bool) -> None:
    access = Access(expand("u", consume=["a"], groups=["*"]), derived_for=frozenset("u"), source_of=lambda _: source)
    assert access.may("u", Operation.READ, Kind.TOPIC, "a.retry.b.dead.g") == allowed
    assert not access.may("u", Operation.CREATE, Kind.TOPIC, "a.retry.b.dead.g")


@pytest.mark.parametrize("topic", ["a", "a.b", "a.dead", "a.retry.b", "x" * 249, "x" * 157 + ".dead.y"])
@pytest.mark.parametrize("group", ["g", "g h"])
def test_letter_topics_start_with_the_name_prefix(topic: str, group: str) -> None:
    assert all(name(topic, group).startswith(name_prefix(topic)) for name in (dead_topic, retry_topic))
