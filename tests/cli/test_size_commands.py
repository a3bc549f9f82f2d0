"""The sizes that ``corgi topic list`` and ``corgi topic describe`` show."""

import json
import os
import re
from collections.abc import Callable, Iterator

import pytest

import corgi
from corgi.cli.main import main
from corgi.client.blocking.corgi import connect
from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.topics import api as sdk_topics
from corgi.testing.embedded import Broker

pytestmark = pytest.mark.long

PASSWORD = "a long password"
Run = Callable[..., str]


@pytest.fixture(scope="module")
def servers() -> Iterator[str]:
    thread, broker = LoopThread(), Broker(groups=2, admin_password=PASSWORD)
    try:
        thread.call(broker.start)
        with connect(broker.servers, user="admin", password=PASSWORD) as mq:
            mq.topics.create("jobs", kind="jobs", results="1h")
            for name, size in (("clicks", 10), ("scans", 50_000), ("jobs.dead.workers", 2_000)):
                mq.topics.create(name)
                mq.publish(name, os.urandom(size))
            mq.users.add("clicker", password=PASSWORD, publish=["clicks"])
        yield broker.servers
        thread.call(broker.stop)
    finally:
        thread.close()


@pytest.fixture
def run(servers: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    monkeypatch.setenv("CORGI_CLUSTER", servers)
    monkeypatch.setenv("CORGI_PASSWORD", PASSWORD)

    def output(command: str, user: str = "admin") -> str:
        monkeypatch.setenv("CORGI_USER", user)
        assert main(command.split()) == 0
        return capsys.readouterr().out

    return output


def test_list_sorts_by_size(run: Run) -> None:
    listed = json.loads(run("topic list --sort size -o json"))
    assert [one["name"] for one in listed[:3]] == ["scans", "jobs.dead.workers", "clicks"]
    assert listed[0]["disk_bytes"] > 50_000
    assert listed[0]["object_bytes"] == 0
    assert re.search(r"scans +1 +49 KiB +0 B", run("topic list"))


def test_describe_lists_the_parts_of_a_queue(run: Run) -> None:
    parts = json.loads(run("topic describe jobs -o json"))["parts"]
    assert {one["role"]: one["disk_bytes"] > 0 for one in parts} == {
        "batches": False,
        "dead letters": True,
        "results": False,
    }
    assert re.search(r"jobs.dead.workers +dead letters +2(\.0)? KiB", run("topic describe jobs"))


@pytest.mark.parametrize("command", ["topic list", "topic list --system"])
def test_user_sees_the_sizes_of_only_their_topics(run: Run, command: str) -> None:
    (listed,) = json.loads(run(f"{command} -o json", user="clicker"))
    assert listed["name"] == "clicks"
    assert listed["disk_bytes"] > 0


def test_unknown_size_is_not_shown_as_zero(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    async def unknown(_shell: object, topics: list[corgi.TopicDescription], _timeout_s: float) -> object:
        return {topic.name: corgi.StoredSize(topic.name) for topic in topics}

    monkeypatch.setattr(sdk_topics, "measure", unknown)
    assert re.search(r"scans +1 +\? +\?", run("topic list --sort size"))
    assert json.loads(run("topic describe scans -o json"))["disk_bytes"] is None


@pytest.mark.parametrize("user", ["admin", "clicker"])
def test_deleted_topic_does_not_hide_the_sizes_of_others(servers: str, user: str) -> None:
    with (
        connect(servers, user="admin", password=PASSWORD) as admin,
        connect(servers, user=user, password=PASSWORD) as mq,
    ):
        deleted = admin.topics.create("deleted", partitions=2)
        admin.publish("deleted", os.urandom(100))
        admin.topics.delete("deleted")
        sizes = mq.topics.sizes(deleted, "clicks")
        assert sizes["clicks"].disk_bytes
        assert sizes["deleted"].disk_bytes == 0
