"""Helpers for the tests of the commands that connect to a cluster."""

import json
from collections.abc import Iterator
from typing import Any

import pytest

from corgi.cli.main import main
from corgi.client.blocking.corgi import connect as connect_sync
from corgi.client.blocking.loop_thread import LoopThread
from corgi.testing.embedded import Broker
from corgi.testing.plugin import RunningBroker


class Shell:
    """Runs commands in this process; each returns its exit code, stdout and stderr."""

    def __init__(self, capsys: pytest.CaptureFixture[str]) -> None:
        self._capsys = capsys

    def __call__(self, *words: str) -> tuple[int, str, str]:
        self._capsys.readouterr()
        code = main(words)
        out, err = self._capsys.readouterr()
        assert "Traceback" not in err
        return code, out, err

    def json(self, *words: str) -> Any:
        code, out, err = self(*words, "-o", "json")
        assert code == 0, err
        return json.loads(out)


@pytest.fixture(name="corgi")
def corgi_fixture(
    corgi_embedded: RunningBroker, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Shell:
    monkeypatch.setenv("CORGI_CLUSTER", corgi_embedded.servers)
    return Shell(capsys)


@pytest.fixture(name="shared_broker", scope="module")
def shared_broker_fixture() -> Iterator[str]:
    """One broker with an empty topic "t", shared by the tests that only check rejected commands."""
    thread, broker = LoopThread(), Broker()
    try:
        thread.call(broker.start)
        with connect_sync(broker.servers) as mq:
            mq.topics.create("t")
        yield broker.servers
        thread.call(broker.stop)
    finally:
        thread.close()


@pytest.fixture(name="strict")
def strict_fixture(shared_broker: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Shell:
    monkeypatch.setenv("CORGI_CLUSTER", shared_broker)
    return Shell(capsys)
