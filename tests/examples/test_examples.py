"""The small examples, run as a reader would run them, against a broker of their own."""

import contextlib
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import corgi
from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.corgi import DEFAULT_SERVERS
from corgi.testing.embedded import Broker
from corgi.testing.plugin import RunningBroker
from waiting import PATIENCE_S

pytestmark = pytest.mark.long

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"


# The least that each example needs. It publishes to and consumes its topics.
ROLES: dict[str, dict[str, Any]] = {
    "publish.py": {"topics": ["orders"]},
    "typed.py": {"topics": ["typed-orders"]},
    "group.py": {"topics": ["parcels"], "groups": ["couriers"]},
    "exactly_once.py": {"topics": ["payments", "receipts", "ledger"], "groups": ["receipts", "ledger"]},
    "transaction.py": {"topics": ["accounts"], "transactional_ids": ["shop"]},
    "inbox.py": {"topics": ["inbox"], "groups": ["app"]},
    "reminders.py": {"topics": ["lapsed"]},
    "sync.py": {"topics": ["letters"]},
    "database.py": {"topics": ["deliveries"], "groups": ["stock"]},
}


@contextlib.contextmanager
def minimal_user(example: str) -> Iterator[str]:
    """Run a broker that requires a login, and yield the URL of a user who has only the example's roles."""
    roles, thread, broker = dict(ROLES[example]), LoopThread(), Broker(admin_password="secret")
    topics = roles.pop("topics")
    with contextlib.closing(thread):
        thread.call(broker.start)
        try:
            with corgi.connect_sync(broker.servers, user="admin", password="secret") as admin:
                admin.users.add("example", password="pw", publish=topics, consume=topics, **roles)
                yield f"corgi://example:pw@{broker.servers}"
                assert admin.users.denials() == []
        finally:
            thread.call(broker.stop)


def run(name: str, *arguments: str) -> str:
    done = subprocess.run(
        [sys.executable, str(EXAMPLES / name), *arguments],
        capture_output=True, text=True, timeout=PATIENCE_S, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    assert not done.stderr
    return done.stdout


def test_publish_then_subscribe() -> None:
    with minimal_user("publish.py") as url:
        assert "10000 more, 0 errors" in run("publish.py", url)
        lines = run("subscribe.py", url, "10101").splitlines()
    assert len(lines) == 10_101
    mine = [line for line in lines if "customer-2" in line]
    assert [line.split("b'")[-1] for line in mine] == [f"{n} pears'" for n in range(100)]


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("typed.py", {"ada wants 3 apples", "bob wants 5 pears"}),
        ("group.py", {"99 delivered, 1 dead, 4 attempts failed", "b'parcel 13': b'ValueError: no such address'"}),
        (
            "exactly_once.py",
            {
                "receipts: 0 commits took two phases",
                "ledger: some commits took two phases",
                "200 messages in receipts, 200 of them different",
                "200 messages in ledger, 200 of them different",
            },
        ),
        (
            "transaction.py",
            {"transferred 2 messages", "nothing of it happened: not enough money", "+10", "-10", "order o-1"},
        ),
        (
            "inbox.py",
            {
                "100000 inboxes have the post",
                "fan-17: new song out now",
                "fan-17: Ben: did you hear it?",
                "fan-17: Ben: hello?",
                "99999 people have something to read",
            },
        ),
        ("sync.py", {"a is stored at offset 0", "read b'a'", "read b'b'", "read b'c'"}),
    ],
)
def test_an_example_runs_with_minimal_roles(name: str, expected: set[str]) -> None:
    with minimal_user(name) as url:
        assert expected <= set(run(name, url).splitlines())


def test_reminders_example_cancels_the_paid_order() -> None:
    with minimal_user("reminders.py") as url:
        lines = run("reminders.py", url).splitlines()
        with corgi.connect_sync(url) as mq:
            assert mq.timers.list("lapsed").total == 0
    assert lines == [
        "order-2 is paid",
        "not paid in time: order-1, order-3",
        "order-1 cannot be paid any more: timer-over",
    ]


def test_database_example_stores_each_delivery_once(tmp_path: Path) -> None:
    with minimal_user("database.py") as url:
        output = run("database.py", f"sqlite:///{tmp_path}/stock.sqlite", url)
    pieces = [sum(n % 10 for n in range(fruit, 1_000, 3)) for fruit in range(3)]
    assert output.splitlines() == [f"apple {pieces[0]}", f"fig {pieces[2]}", f"pear {pieces[1]}"]


def test_embedded_example_needs_no_cluster() -> None:
    assert run("embedded.py") == "b'nobody else needs to run'\n"


@pytest.mark.parametrize(
    "name",
    [
        "database.py",
        "exactly_once.py",
        "group.py",
        "inbox.py",
        "publish.py",
        "reminders.py",
        "subscribe.py",
        "sync.py",
        "transaction.py",
        "typed.py",
    ],
)
def test_examples_default_to_the_clients_address(name: str) -> None:
    assert f'CORGI_DEV = "{DEFAULT_SERVERS}"' in (EXAMPLES / name).read_text(encoding="utf-8")


def test_endless_subscription_prints_a_notice(corgi_embedded: RunningBroker) -> None:
    with corgi_embedded.connect_sync() as mq:
        mq.topics.create("orders")
        mq.publish("orders", b"3 apples", key="ada")
    command = [sys.executable, "-u", str(EXAMPLES / "subscribe.py"), corgi_embedded.servers]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        assert process.stderr.readline() == "waiting for messages; Ctrl-C ends it\n"
        assert process.stdout.readline()
        process.send_signal(signal.SIGINT)
        _, err = process.communicate(timeout=PATIENCE_S)
        assert (process.returncode, err) == (0, "")


def test_celery(corgi_embedded: RunningBroker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CORGI_CLUSTER", corgi_embedded.servers)
    monkeypatch.setenv("PYTHONWARNINGS", "ignore")  # Celery warns if it runs as root
    assert "sum of squares: 285" in run("celery_app.py")


def test_every_example_is_run_by_a_test() -> None:
    modules = (Path(__file__), Path(__file__).parents[1] / "contrib" / "test_task_adapters.py")
    tested = "".join([module.read_text(encoding="utf-8") for module in modules])
    scenario = (modules[1].parent / "django_scenario.py").read_text(encoding="utf-8")
    unnamed = [path for path in EXAMPLES.glob("*.py") if f'"{path.name}"' not in tested]
    assert not [path.name for path in unnamed if f"{path.stem}.main" not in scenario]
