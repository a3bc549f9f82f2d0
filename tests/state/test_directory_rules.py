"""The USERS command, and the edits of the user directory."""

from functools import reduce

import msgspec
import pytest
from state_values import Driver, batch
from transaction_commands import code

from corgi.base import levels
from corgi.base.auth import directory as limits
from corgi.base.auth.directory import EMPTY, Directory, Edit, Owner, Removal, RuleRecord, TokenRecord, UserRecord
from corgi.base.cluster.command import CommandKind
from corgi.base.errors import CorgiError
from corgi.base.ids import AUDIT
from corgi.core.state.commands import encode_feature_level
from corgi.core.state.metadata import directory
from corgi.core.state.metadata.directory import Change, changed, encode_change, merged, sections

NOW_MS = 1_000


class Users:
    def __init__(self, *names: str, level: int = levels.OWNERS) -> None:
        self.now, self._level = EMPTY, levels.Level(level)
        self.edit(*[Edit("add-user", name) for name in names])

    def edit(self, *edits: Edit, **fields: object) -> str:
        try:
            self.now = changed(self.now, Change(edits, **fields), NOW_MS, self._level)
        except CorgiError as error:
            return error.code
        return "ok"

    def token(self, number: int, user: str = "ann", expires_ms: int = NOW_MS + 1, parent: int = 0) -> str:
        parent_id = bytes([parent]) * 8 if parent else b""
        return self.edit(
            Edit("create-token", token=TokenRecord(bytes([number]) * 32, user, expires_ms, parent=parent_id))
        )

    @property
    def tokens(self) -> list[int]:
        return [id_[0] for id_ in self.now.tokens]


def rule(user: str, name: str = "t") -> RuleRecord:
    return RuleRecord(user, True, 3, 2, name, prefix=True)


def test_change_and_audit_record_are_atomic() -> None:
    def run(driver: Driver, body: bytes) -> str:
        return code(driver.run(CommandKind.USERS, body).error)

    meta, other, change = Driver(group=0), Driver(), Change((Edit("add-user", "ann"),))
    body = encode_change(change)
    assert run(meta, body) == "unsupported-version"
    for driver in (meta, other):
        driver.run(CommandKind.FEATURE_LEVEL, encode_feature_level(levels.USERS))
    assert run(other, body) == "unsupported-version"
    assert {run(meta, body[:size]) for size in range(len(body))} == {"invalid-argument"}
    assert run(meta, encode_change(change, b"?")) == "corrupt-batch"
    assert (meta.machine.directory, (AUDIT, 0) in meta.machine.partitions) == (EMPTY, False)
    assert [run(meta, encode_change(change, batch())) for _ in range(2)] == ["ok", "user-exists"]
    assert [run(meta, encode_change(Change(), audit)) for audit in (b"?", b"")] == ["corrupt-batch", "ok"]
    assert (list(meta.machine.directory.users), meta.machine.partitions[AUDIT, 0].end) == (["ann"], 1)


def test_version_grows_only_with_a_change() -> None:
    users = Users()
    users.edit(first_admin=UserRecord("root", admin=True), secret=b"first")
    users.edit(Edit("update-user", "root"), first_admin=UserRecord("late"))
    assert (users.now.version, list(users.now.users)) == (NOW_MS, ["root"])
    users.edit(Edit("update-user", "root", ("A$1",), connections=2, bytes_per_s=3), secret=b"second")
    users.edit(Edit("update-user", "root"))
    assert (users.now.version, users.now.secret) == (NOW_MS + 1, b"first")
    assert users.now.users == {"root": UserRecord("root", ("A$1",), True, 2, 3)}


def test_last_administrator_is_kept() -> None:
    users, demotion = Users("ann"), Edit("update-user", "ann", admin=False)
    assert users.edit(demotion, keep_admin=True) == "ok"
    assert users.edit(keep_admin=True, imports=True) == "last-administrator"
    users.edit(Edit("update-user", "ann", admin=True))
    assert [users.edit(keep_admin=True, imports=True) for _ in range(2)] == ["ok", "user-exists"]
    assert [users.edit(demotion, keep_admin=keep) for keep in (True, False)] == ["last-administrator", "ok"]


def test_ended_session_changes_nothing() -> None:
    users = Users("ann", "bob")
    users.token(1)
    users.token(2, "bob")
    assert users.edit(Edit("end-sessions", "ann")) == "ok"
    version = users.now.version
    sessions = [Owner("ann", version - 1), Owner("ann", version), Owner("bob", 0), Owner("nobody", 0)]
    assert ([users.edit(session=one) for one in sessions], users.tokens) == (["unsettled", "ok", "ok", "ok"], [2])
    assert Users("ann", level=levels.USERS).edit(Edit("end-sessions", "ann")) == "unsupported-version"


def test_new_user_does_not_inherit_from_a_removed_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "REMOVALS_MAX", 1)
    users = Users("ann", "bob")
    users.token(1)
    users.edit(Edit("grant", rules=(rule("ann", "ann."), rule("bob"))))
    assert [users.edit(Edit("remove-user", "ann")) for _ in range(2)] == ["ok", "unknown-user"]
    first = users.now.version
    assert (users.now.removed, users.now.rules, users.tokens) == ({"ann": Removal(first, (2,))}, (rule("bob"),), [])
    users.edit(Edit("remove-user", "bob"))
    assert (users.now.removed, users.now.forgotten) == ({"bob": Removal(first + 1)}, first)
    users.edit(Edit("add-user", "ann"), Edit("add-user", "bob"))
    assert ([user.since for user in users.now.users.values()], users.now.removed) == ([first, first + 1], {})


def test_user_is_removed_with_its_last_credential() -> None:
    users = Users()
    for credential in ("A$1", "B$1", "A$2"):
        users.edit(Edit("put-credential", "ann", (credential,)))
    assert users.now.users["ann"].credentials == ("A$2", "B$1")
    assert [users.edit(Edit("drop-credential", "ann", (one,))) for one in "AAB"] == ["ok", "unknown-user", "ok"]
    assert users.now.users == {}


def test_users_and_rules_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "USERS_MAX", 1)
    monkeypatch.setattr(limits, "RULES_MAX", 2)
    users = Users("ann")
    assert users.edit(Edit("add-user", "bob")) == "directory-full"
    assert [users.edit(Edit("grant", rules=(rule(one),))) for one in "abac"] == ["ok", "ok", "ok", "directory-full"]
    users.edit(Edit("revoke", rules=(rule("a"),)))
    assert users.now.rules == (rule("b"),)


def test_revocation_includes_derived_tokens() -> None:
    users, revocation = Users("ann"), Edit("revoke-token", token=TokenRecord(b"\1" * 8, "", 0))
    for number, parent in ((1, 0), (1, 0), (2, 1), (3, 2), (4, 0)):
        assert users.token(number, parent=parent) == "ok"
    assert users.edit(Edit("create-token", token=revocation.token)) == "invalid-argument"
    assert users.edit(Edit("revoke-token")) == "invalid-argument"
    assert ([users.edit(revocation) for _ in range(2)], users.tokens) == (["ok", "unknown-token"], [4])
    assert users.token(5, parent=1) == "unknown-token"


def test_last_tokens_are_kept_for_users_with_few(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "TOKENS_MAX", 6)
    monkeypatch.setattr(limits, "USER_TOKENS_MAX", 3)
    monkeypatch.setattr(limits, "RESERVED_TOKENS", 2)
    monkeypatch.setattr(limits, "RESERVED_USER_TOKENS_MAX", 1)
    users = Users()
    users.token(99, expires_ms=NOW_MS)
    for number, user in enumerate("aaaabbcde"):
        users.token(number, user)
    assert users.tokens == [0, 1, 2, 4, 6, 7]


def test_snapshot_sections_hold_the_whole_directory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(directory, "SECTION_RECORDS", 2)
    users = Users(*"abcdef")
    for number, name in enumerate("abc"):
        users.token(number, "d")
        users.edit(Edit("remove-user", name), Edit("grant", rules=(rule("d", name),)))
    pieces = [msgspec.msgpack.decode(one, type=Directory) for one in sections(users.now)]
    assert (reduce(merged, pieces, EMPTY), list(sections(EMPTY))) == (users.now, [])
