"""``corgi group delete --idle-for``."""

import json
from collections.abc import Iterator
from typing import Any

import pytest

from corgi.base.errors import CorgiError
from corgi.cli.consumers import idle_groups
from corgi.cli.exit_codes import Exit
from corgi.cli.main import main
from corgi.client.admin.groups import Groups
from corgi.client.blocking.corgi import connect
from corgi.testing.plugin import RunningBroker
from waiting import PATIENCE_S

pytestmark = pytest.mark.long

DELETE = ("group", "delete", "--idle-for", "1ms")


@pytest.fixture
def mq(corgi_embedded: RunningBroker, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """A client of a broker with the idle groups "a" and "b"."""
    monkeypatch.setenv("CORGI_CLUSTER", corgi_embedded.servers)
    with connect(corgi_embedded.servers) as mq:
        mq.topics.create("t", partitions=1)
        mq.publish("t", b"x")
        for group in "ab":
            with mq.subscribe("t", group=group, start="earliest") as messages:
                next(iter(messages)).ack()
        assert any(list(mq.groups.idle("1ms")) == ["a", "b"] for _ in range(round(PATIENCE_S * 1000)))
        yield mq


def test_dry_run_lists_what_the_command_deletes(mq: Any, capsys: pytest.CaptureFixture[str]) -> None:
    for words, idle, deleted in (
        (("group", "delete", "--idle-for", "30d"), [], []),
        ((*DELETE, "--dry-run"), ["a", "b"], []),
        (DELETE, ["a", "b"], ["a", "b"]),
    ):
        capsys.readouterr()
        assert main((*words, "-o", "json")) == Exit.OK
        printed = json.loads(capsys.readouterr().out)
        assert ([one["group"] for one in printed["idle"]], printed["deleted"]) == (idle, deleted)
    assert mq.groups.list() == []


def test_group_that_returns_during_the_question_is_kept(mq: Any, monkeypatch, capsys) -> None:
    returning = mq.subscribe("t", group="a")

    def is_declined(_: str) -> bool:
        returning.__enter__().ready()
        return False

    monkeypatch.setattr(idle_groups, "is_declined", is_declined)
    assert main(DELETE) == Exit.OK
    returning.__exit__(None, None, None)
    assert "deleted 1 consumer group" in capsys.readouterr().err
    assert [one.name for one in mq.groups.list()] == ["a"]


def test_declining_deletes_nothing(mq: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(idle_groups, "is_declined", lambda _: True)
    assert main(DELETE) == Exit.FAILURE
    assert len(mq.groups.list()) == 2


def test_failed_deletion_fails_the_command(mq: Any, monkeypatch, capsys) -> None:
    async def refuse(*_: object, **__: object) -> None:
        raise CorgiError("permission-denied")

    monkeypatch.setattr(Groups, "delete", refuse)
    assert main(DELETE) != Exit.OK
    assert "deleted 0 consumer groups before this error" in capsys.readouterr().err
    assert len(mq.groups.list()) == 2


@pytest.mark.parametrize("words", [(), ("a", "--idle-for", "1d"), ("a", "--dry-run")])
def test_needs_either_a_group_or_an_idle_time(words: tuple[str, ...]) -> None:
    assert main(("group", "delete", *words)) == Exit.USAGE
