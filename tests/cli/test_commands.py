"""Output and exit codes of the commands that connect to a cluster, tested against a dedicated broker."""

import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from corgi import Verdict
from corgi.base.errors import CorgiError
from corgi.base.ids import GroupId, NodeId
from corgi.cli import connection
from corgi.cli.connection import endpoint_of
from corgi.cli.exit_codes import Exit
from corgi.cli.main import build, main
from corgi.cli.sub import start_of
from corgi.client.admin.health import survey
from corgi.client.blocking.corgi import connect as connect_sync
from corgi.client.blocking.loop_thread import LoopThread
from corgi.client.corgi import DEFAULT_SERVERS
from corgi.client.messages import NodeDescription
from corgi.server.ports import reserve_free
from corgi.testing.embedded import Broker
from corgi.testing.plugin import RunningBroker
from corgi.wire.messages import GroupStatus, StatusReply
from waiting import PATIENCE_S

FLIGHTS = Path(__file__).resolve().parents[2] / "examples" / "data" / "flights-2013-01.csv.gz"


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


@pytest.fixture
def corgi(corgi_embedded: RunningBroker, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Shell:
    monkeypatch.setenv("CORGI_CLUSTER", corgi_embedded.servers)
    return Shell(capsys)


@pytest.fixture(scope="module")
def shared_broker() -> Iterator[str]:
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


@pytest.fixture
def strict(shared_broker: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Shell:
    monkeypatch.setenv("CORGI_CLUSTER", shared_broker)
    return Shell(capsys)


@pytest.mark.parametrize("command", ["topic", "group", "tx", "node", "timer", "queue", "dlq"])
def test_ls_is_an_alias_of_list(strict: Shell, command: str) -> None:
    code, text, _ = strict(command, "list", "--help")
    assert code == Exit.OK
    assert text.startswith(f"Usage: corgi {command} list")
    assert strict(command, "ls", "--help")[1].splitlines()[1:] == text.splitlines()[1:]


@pytest.mark.parametrize(
    ("words", "old", "new", "value"),
    [
        (["server"], "--word", "--token", ["secret"]),
        (["node", "drain", "2"], "--stay", "--cancel", []),
        (["trace", "t"], "--most", "--limit", ["7"]),
        (["queue", "list", "t", "--group", "g"], "--most", "--limit", ["7"]),
        (["timer", "list"], "--most", "--limit", ["7"]),
        (["queue", "top", "t"], "--most", "--limit", ["7"]),
        (["queue", "peek", "t", "k", "--group", "g"], "--most", "--limit", ["7"]),
    ],
)
def test_released_flags_are_aliases_of_the_standard_ones(
    words: list[str], old: str, new: str, value: list[str]
) -> None:
    def parsed(*flags: str) -> dict[str, Any]:
        return dict(build(words[0]).parse_args([*words, *flags])[1].arguments)

    assert parsed(old, *value) == parsed(new, *value) != parsed()


def test_a_join_token_also_has_its_released_json_name(corgi: Shell) -> None:
    invitation = corgi.json("node", "invite")
    assert invitation["token"] == invitation["word"] != ""


def test_cleanup_groups_are_set_by_flags(corgi: Shell) -> None:
    flags = ("--cleanup", "settled", "--cleanup-group", "a")
    assert corgi.json("topic", "create", "jobs", "--queues", *flags)["config"]["cleanup_groups"] == "a"
    assert corgi.json("topic", "alter", "jobs", *flags, "--cleanup-group", "b")["config"]["cleanup_groups"] == "a,b"


def test_topic_lifecycle(corgi: Shell) -> None:
    assert corgi("topic", "list")[2].startswith("there are no topics")
    made = corgi.json("topic", "create", "orders", "--partitions", "3", "--config", "max_batch_bytes=65536")
    assert made["name"] == "orders"
    assert [partition["partition"] for partition in made["partitions"]] == [0, 1, 2]
    assert made["config"] == {"max_batch_bytes": "65536"}
    code, _, err = corgi("topic", "create", "orders")
    assert code == Exit.FAILURE
    assert "[topic-exists]" in err
    assert corgi("topic", "create", "orders", "--if-not-exists")[0] == Exit.OK
    assert [topic["name"] for topic in corgi.json("topic", "list")] == ["orders"]
    assert len(corgi.json("topic", "alter", "orders", "--partitions", "5")["partitions"]) == 5
    assert corgi.json("topic", "alter", "orders", "--config", "max_batch_bytes=")["config"] == {}
    told = corgi.json("topic", "describe", "orders")
    assert all(
        (partition["start"], partition["end"], partition["leader"]) == (0, 0, 1) for partition in told["partitions"]
    )
    assert corgi.json("topic", "trim", "orders", "--before", "latest")["starts"] == dict.fromkeys("01234", 0)
    assert corgi.json("topic", "trim", "orders", "--before", "0", "--partition", "3")["starts"] == {"3": 0}
    assert "[unknown-partition]" in corgi("topic", "trim", "orders", "--before", "latest", "--partition", "9")[2]
    for wrong in (("--before", "5"), ("--before", "x", "--partition", "0")):
        assert corgi("topic", "trim", "orders", *wrong)[0] == Exit.USAGE
    assert "[offset-out-of-range]" in corgi("topic", "trim", "orders", "--before", "5", "--partition", "3")[2]
    assert corgi.json("topic", "delete", "orders") == {"deleted": "orders"}
    code, _, err = corgi("topic", "describe", "orders")
    assert code == Exit.FAILURE
    assert "[unknown-topic]" in err
    assert "hint: create it: corgi topic create" in err


@pytest.mark.parametrize(
    ("words", "exit_code", "told"),
    [
        (("create", "a b"), Exit.USAGE, "[invalid-topic-name]"),
        (("create", "__meta"), Exit.USAGE, "[invalid-topic-name]"),
        (("create", "x" * 250), Exit.USAGE, "[invalid-topic-name]"),
        (("create", "u", "--partitions", "0"), Exit.USAGE, "[invalid-argument]\nhint: see: corgi topic create --help"),
        (("create", "u", "--partitions", "-1"), Exit.USAGE, "[invalid-argument]"),
        (("create", "u", "--partitions", str(2**31)), Exit.USAGE, "[invalid-argument]"),
        (("create", "u", "--partitions", str(2**63)), Exit.USAGE, "[invalid-argument]"),
        (("create", "u", "--config", "nonsense=1"), Exit.USAGE, "'nonsense'"),
        (("create", "u", "--config", "nonsense"), Exit.USAGE, "is not KEY=VALUE"),
        (("create", "u", "--config", "timeout=1"), Exit.USAGE, "no setting 'timeout'"),
        (("create", "u", "--colocate-with", "nobody"), Exit.FAILURE, "[unknown-topic]"),
        (("alter", "u"), Exit.USAGE, "no change was requested"),
        (("alter", "u", "--partitions", "2"), Exit.FAILURE, "[unknown-topic]"),
        (("delete", "u"), Exit.FAILURE, "[unknown-topic]\nhint: list the topics: corgi topic list"),
    ],
)
def test_invalid_topic_is_refused(strict: Shell, words: tuple[str, ...], exit_code: Exit, told: str) -> None:
    code, out, err = strict("topic", *words)
    assert (code, out) == (exit_code, "")
    assert told in err
    assert "hint: " in err


@pytest.mark.long
def test_flights_are_published_by_column_and_read_back(corgi: Shell) -> None:
    corgi("topic", "create", "flights", "--partitions", "4")
    told = corgi.json("pub", "flights", str(FLIGHTS), "--key-column", "tailnum", "--compression", "lz4")
    assert told["published"] == 27_004
    code, out, _ = corgi("sub", "flights", "--start", "earliest", "--until-end", "--format", "%p %k %v")
    assert code == 0
    lines = out.splitlines()
    assert len(lines) == len(set(lines)) == 27_004
    assert all(line.split(" ")[1] == line.split(" ")[2].split(",")[11] for line in lines)
    homes: dict[str, set[str]] = {}
    for line in lines:
        partition, aircraft, _ = line.split(" ", 2)
        homes.setdefault(aircraft, set()).add(partition)
    assert len(homes) == 3_149
    assert all(len(partitions) == 1 for partitions in homes.values())


def test_every_part_of_a_message_is_shown(corgi: Shell, tmp_path: Path) -> None:
    corgi("topic", "create", "t")
    path = tmp_path / "lines"
    path.write_bytes(b"k1:v1\nk2:\xff\n")
    assert corgi("pub", "t", str(path), "--separator", ":", "--header", "a=1")[2].startswith("published 2 messages")
    _, out, _ = corgi("sub", "t", "--start", "earliest", "--count", "2", "-o", "json")
    first, second = map(json.loads, out.splitlines())
    assert (first["topic"], first["partition"], first["offset"], first["key"], first["value"]) == (
        "t",
        0,
        0,
        "k1",
        "v1",
    )
    assert first["headers"] == [{"name": "a", "value": "1"}]
    assert second["value_base64"] == "/w=="
    assert corgi("sub", "t", "--start", "1", "--count", "1", "--format", "%o %k %h")[1] == "1 k2 a=1\n"
    assert corgi("sub", "t", "--start", "10m", "--until-end", "--format", "%k")[1] == "k1\nk2\n"
    assert corgi("sub", "t", "--start", "1960-01-01T00:00:00Z", "--until-end", "--format", "%k")[1] == "k1\nk2\n"
    assert corgi("sub", "t", "--start", "99999d", "--until-end", "--format", "%k")[1] == "k1\nk2\n"
    assert corgi("sub", "t", "--start", "0s", "--until-end")[1] == ""
    assert corgi("sub", "t", "--start", "latest", "--until-end")[1] == ""
    assert corgi("sub", "t", "--start", "earliest", "--count", "0")[1] == ""


def test_lines_are_published_as_they_come(corgi: Shell, corgi_embedded: RunningBroker) -> None:
    """A message is published while stdin is still open."""
    corgi("topic", "create", "t")
    command = [sys.executable, "-m", "corgi", "pub", "t", "--key", "k"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert process.stdin is not None
        process.stdin.write(b"one\n")
        process.stdin.flush()
        assert corgi("sub", "t", "--start", "earliest", "--count", "1", "--format", "%k=%v")[1] == "k=one\n"
        process.stdin.write(b"two")
        process.stdin.close()
        assert process.wait(PATIENCE_S) == 0
        assert process.stderr is not None
        assert b"published 2 messages" in process.stderr.read()
    assert corgi("sub", "t", "--start", "1", "--count", "1")[1] == "two\n"


@pytest.mark.long
def test_interrupted_pub_reports_what_was_stored(corgi: Shell) -> None:
    """This also holds while the command is waiting for input."""
    corgi("topic", "create", "t", "--partitions", "2")
    with subprocess.Popen(
        [sys.executable, "-m", "corgi", "pub", "t"], stdin=subprocess.PIPE, stderr=subprocess.PIPE
    ) as process:
        assert process.stdin is not None
        assert process.stderr is not None
        process.stdin.write(b"one\ntwo\nthree\n")
        process.stdin.flush()
        assert len(corgi("sub", "t", "--start", "earliest", "--count", "3")[1].splitlines()) == 3
        process.send_signal(signal.SIGINT)
        assert process.wait(PATIENCE_S) == 130
        assert process.stderr.read() == b"published 3 messages, 0 have no acknowledgement\n"


@pytest.mark.long
def test_pub_interrupted_under_load_counts_every_stored_message(corgi: Shell) -> None:
    corgi("topic", "create", "t")
    feed = "import sys\nwhile True: sys.stdout.write('line\\n' * 1000)"
    with (
        subprocess.Popen([sys.executable, "-c", feed], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as lines,
        subprocess.Popen(
            [sys.executable, "-m", "corgi", "pub", "t"], stdin=lines.stdout, stderr=subprocess.PIPE, text=True
        ) as process,
    ):
        assert lines.stdout is not None
        assert process.stderr is not None
        lines.stdout.close()  # only the child process keeps the pipe open
        assert corgi("sub", "t", "--start", "earliest", "--count", "1")[1] == "line\n"
        process.send_signal(signal.SIGINT)
        assert process.wait(PATIENCE_S) == 130
        told = process.stderr.read()
    stored = corgi.json("topic", "describe", "t")["partitions"][0]["end"]
    assert told == f"published {stored} messages, 0 have no acknowledgement\n"


def test_failed_line_ends_pub_while_input_is_idle(corgi: Shell) -> None:
    corgi("topic", "create", "t")
    with subprocess.Popen(
        [sys.executable, "-m", "corgi", "pub", "t", "--partition", "5"], stdin=subprocess.PIPE, stderr=subprocess.PIPE
    ) as process:
        assert process.stdin is not None
        assert process.stderr is not None
        process.stdin.write(b"one\n")
        process.stdin.flush()
        assert process.wait(PATIENCE_S) == Exit.FAILURE
        assert b"[unknown-partition]" in process.stderr.read()


@pytest.mark.long
def test_terminal_shows_what_pub_or_sub_waits_for(corgi: Shell) -> None:
    corgi("topic", "create", "t")

    def read_until(terminal: int, words: bytes) -> None:
        seen = b""
        while words not in seen:
            seen += os.read(terminal, 4096)

    def at_terminal(*words: str) -> tuple[subprocess.Popen[bytes], int]:
        ours, theirs = os.openpty()
        try:
            command = [sys.executable, "-m", "corgi", *words]
            return subprocess.Popen(command, stdin=theirs, stdout=theirs, stderr=theirs, start_new_session=True), ours
        finally:
            os.close(theirs)

    reader, reading = at_terminal("sub", "t", "--count", "1")
    try:
        read_until(reading, b"waiting for new messages; to read stored messages, use --start earliest")
        writer, writing = at_terminal("pub", "t")
        try:
            read_until(writing, b"type one message per line; press Ctrl-D to finish")
            os.write(writing, b"typed\n\x04")
            read_until(writing, b"published 1 message in ")
            assert writer.wait(PATIENCE_S) == 0
        finally:
            writer.kill()
            writer.wait()
            os.close(writing)
        read_until(reading, b"typed")
        assert reader.wait(PATIENCE_S) == 0
    finally:
        reader.kill()
        reader.wait()
        os.close(reading)


@pytest.mark.long
def test_lists_mark_paused_keys(corgi: Shell) -> None:
    corgi("topic", "create", "mail", "--queues", "--partitions", "1")
    with connect_sync(os.environ["CORGI_CLUSTER"]) as mq:
        mq.publish_many("mail", [("ada", b"1"), ("ada", b"2"), ("bob", b"3")])
        mq.queues.pause("mail", group="g", key="ada")
    queues, jobs = ("queue", "list", "mail", "-g", "g"), ("job", "list", "mail", "-g", "g", "--state", "ready")
    assert [line.split()[-1] for line in corgi(*queues)[1].splitlines()[1:]] == ["paused", "ready"]
    assert ["paused" in line for line in corgi(*jobs)[1].splitlines()[1:]] == [True, True, False]
    assert [queue["paused"] for queue in corgi.json(*queues)["queues"]] == [True, False]
    assert [job["paused"] for job in corgi.json(*jobs)["jobs"]] == [True, True, False]
    assert corgi("queue", "show", "mail", "ada", "-g", "g")[1].split()[-1] == "paused"
    corgi("queue", "pause", "mail", "-g", "g")
    assert corgi.json("queue", "show", "mail", "bob", "-g", "g")["paused"]


@pytest.mark.long
def test_jobs_are_listed_cancelled_and_run_now(corgi: Shell) -> None:
    corgi("topic", "create", "mail", "--queues", "--partitions", "1")
    with connect_sync(os.environ["CORGI_CLUSTER"]) as mq:
        mq.publish_many("mail", [("ada", b"\x1b[2Jevil\n"), ("ada", b"next")])
        mq.leases.receive("mail", group="g", lease="1h")
        timers = [mq.publish("mail", b"later", key="bob", delay="1h").id for _ in range(2)]
    _, out, _ = corgi("job", "list", "mail", "-g", "g")
    assert out.splitlines()[1].split()[:3] == ["mail/0@0", "ada", "0"]
    assert "\x1b" not in out
    _, out, err = corgi("job", "list", "mail", "-g", "g", "--state", "delayed", "--limit", "1")
    rest = corgi.json("job", "list", "mail", "-g", "g", "--state", "delayed", "--after", err.split()[-1])
    assert [out.splitlines()[1].split()[0], *[job["id"] for job in rest["jobs"]]] == timers
    assert corgi.json("job", "cancel", "mail/0@0", "-g", "g") == {"started": True, "running": True}
    assert "it had not started" in corgi("job", "cancel", "mail/0@1", "-g", "g")[2]
    assert "[job-over]" in corgi("job", "cancel", "mail/0@1", "-g", "g")[2]
    assert corgi.json("job", "run-now", timers[0], "-g", "g") == {"id": timers[0]}
    assert corgi.json("job", "run-now", "mail", "--all", "-g", "g") == {"count": 1}
    ready = corgi.json("job", "list", "mail", "-g", "g", "--state", "ready")["jobs"]
    assert [job["message"]["value"] for job in ready] == ["later", "later"]


@pytest.mark.long
def test_retrying_jobs_are_listed_with_their_failures(corgi: Shell) -> None:
    corgi("topic", "create", "mail", "--queues", "--partitions", "1")
    with connect_sync(os.environ["CORGI_CLUSTER"]) as mq:
        mq.publish("mail", b"job", key="ada")
        [job] = mq.leases.receive("mail", group="g", lease="1h")
        try:
            raise ValueError("\x1b[2Jno such address")
        except ValueError as error:
            mq.leases.settle("mail", [Verdict(job.receipt, "retry", "1h", error)])
    command = ("job", "list", "mail", "-g", "g", "--state", "retrying")
    assert "no such address" in corgi(*command)[1]
    out = corgi(*command, "--tracebacks")[1]
    assert "in test_retrying_jobs" in out
    assert "\x1b" not in out
    assert "in test_retrying_jobs" in corgi.json(*command)["jobs"][0]["traceback"]


def test_job_commands_take_a_task_id(corgi: Shell) -> None:
    corgi("topic", "create", "tasks", "--queues")
    with connect_sync(os.environ["CORGI_CLUSTER"]) as mq:
        mq.publish("tasks", b"body", key="ada", headers={"id": b"id-1", "task": b"mail"}, delay="1h")
    assert "mail[id-1]" in corgi("job", "list", "tasks", "-g", "g", "--task-id", "id-1")[1]
    corgi("job", "run-now", "id-1", "--topic", "tasks", "-g", "g")
    [job] = corgi.json("job", "list", "tasks", "-g", "g", "--state", "ready", "--task-name", "mail")["jobs"]
    assert job["task_id"] == "id-1"
    assert not corgi.json("job", "cancel", "id-1", "--topic", "tasks", "-g", "g")["started"]
    assert "no unfinished task id-1" in corgi("job", "list", "tasks", "-g", "g", "--task-id", "id-1")[2]


def test_job_cancel_takes_all_tasks_of_a_name_and_warns(corgi: Shell) -> None:
    corgi("topic", "create", "tasks", "--queues")
    with connect_sync(os.environ["CORGI_CLUSTER"]) as mq:
        for delay in (None, "1h"):
            mq.publish("tasks", b"body", key="ada", headers={"id": b"id-1", "task": b"mail"}, delay=delay)
    command = ("job", "cancel", "tasks", "-g", "g", "--all")
    assert "--all and --task-name require each other" in corgi(*command)[2]
    _, _, err = corgi(*command, "--task-name", "mail")
    assert "cancelled 2 tasks named mail" in err
    assert "warning: callers get no result" in err
    assert corgi.json(*command, "--task-name", "mail") == {"count": 0}


@pytest.mark.long
def test_queue_top_shows_the_busiest_queues(corgi: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("corgi.broker.queues.top.WINDOW_S", 3600.0)
    corgi("topic", "create", "inbox", "--queues")
    assert corgi.json("queue", "top", "inbox", "--once") == {"total": 0.0, "queues": []}
    with connect_sync(os.environ["CORGI_CLUSTER"]) as mq:
        mq.publish_many("inbox", [("busy", b"x")] * 20 + [("\x1b[2Jevil\nkey", b"x")] * 10 + [("quiet", b"x")])
    found = corgi.json("queue", "top", "inbox", "--once", "--most", "2")
    assert [one["key"] for one in found["queues"]] == ["busy", "\x1b[2Jevil\nkey"]
    assert 0 < found["total"] <= 16
    _, out, _ = corgi("queue", "top", "inbox")
    assert [line.split()[0] for line in out.splitlines()] == ["inbox:", "queue", "busy", r"\x1b[2Jevil\x0akey", "quiet"]

    ours, theirs = os.openpty()
    command = [sys.executable, "-m", "corgi", "queue", "top", "inbox", "--every", "100ms"]
    with subprocess.Popen(command, stdin=theirs, stdout=theirs, stderr=theirs, start_new_session=True) as process:
        os.close(theirs)
        try:
            seen = b""
            while seen.count(b"per second") < 3:
                seen += os.read(ours, 4096)
            assert b"[2J" not in seen.replace(rb"\x1b[2J", b"")
            process.send_signal(signal.SIGINT)
            assert process.wait(PATIENCE_S) == 0
        finally:
            process.kill()
            os.close(ours)


def test_empty_results_are_explained(corgi: Shell) -> None:
    corgi("topic", "create", "inbox", "--queues")
    corgi("topic", "create", "plain")
    with connect_sync(os.environ["CORGI_CLUSTER"]) as mq:
        mq.publish("inbox", b"x", key="user-17")
        mq.publish("plain", b"x")
        mq.queues.purge("inbox", "user-17", group="push")
    for words, told in (
        (("queue", "peek", "inbox", "user-17", "--group", "push"), "push has settled all messages of user-17"),
        (("events", "inbox", "--until-end", "--start", "1h"), "no matching events"),
        (("events", "plain", "--until-end", "--start", "1h"), "plain has no queues: except in share groups"),
        (("dlq", "list", "inbox", "push"), "consumer group push has no unresolved dead letters of inbox"),
    ):
        code, out, err = corgi(*words)
        assert (code, out) == (Exit.OK, ""), words
        assert told in err, words
    assert corgi.json("dlq", "list", "inbox", "push") == []
    assert corgi.json("dlq", "replay", "inbox", "push") == {"replayed": 0}


def test_missing_or_misspelled_names_are_reported(corgi: Shell) -> None:
    corgi("topic", "create", "inbox", "--queues")
    with connect_sync(os.environ["CORGI_CLUSTER"]) as mq:
        mq.publish("inbox", b"x", key="user-17")
    for words, exit_code, told in (
        (("queue", "ls", "inbox"), Exit.USAGE, "error: --group is missing [invalid-argument]"),
        (("queue", "ls"), Exit.USAGE, "error: TOPIC is missing [invalid-argument]"),
        (("queue", "ls", "inbox", "--group"), Exit.USAGE, "requires an argument"),
        (("dlq", "list", "inbx", "push"), Exit.FAILURE, "did you mean 'inbox'?"),
        (("dlq", "list", "inbox", "nobody"), Exit.FAILURE, "there is no consumer group 'nobody' [unknown-group]"),
        (("trace", "inbox", "--at", "7@0"), Exit.FAILURE, "error: inbox has partitions 0 to 0, not 7"),
        (("trace", "inbox", "--at", "0@7"), Exit.FAILURE, "hint: see: corgi topic describe inbox"),
    ):
        code, out, err = corgi(*words)
        assert (code, out) == (exit_code, ""), words
        assert told in err, words


@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 143)])
def test_an_interrupted_subscription_ends_quietly(
    corgi: Shell, tmp_path: Path, number: signal.Signals, code: int
) -> None:
    corgi("topic", "create", "t")
    path = tmp_path / "lines"
    path.write_bytes(b"one\n")
    corgi("pub", "t", str(path))
    command = [sys.executable, "-m", "corgi", "sub", "t", "--start", "earliest"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        assert process.stdout.readline() == b"one\n"
        process.send_signal(number)
        assert process.wait(PATIENCE_S) == code
        assert process.stderr.read() == b""


@pytest.mark.parametrize(
    ("words", "exit_code", "told"),
    [
        (("pub", "nowhere", str(FLIGHTS)), Exit.FAILURE, "[unknown-topic]"),
        (("sub", "nowhere"), Exit.FAILURE, "[unknown-topic]"),
        (("sub", "nowhere", "--until-end"), Exit.FAILURE, "[unknown-topic]"),
        (("pub", "t", "no such file"), Exit.USAGE, "'no such file' cannot be read"),
        (("pub", "t", str(FLIGHTS), "--key-column", "wings"), Exit.USAGE, "its columns are: year,"),
        (("pub", "t", str(FLIGHTS), "--partition", "7"), Exit.FAILURE, "[unknown-partition]"),
        (("pub", "t", str(FLIGHTS), "--partition", "-1"), Exit.FAILURE, "[unknown-partition]"),
        (("pub", "t", str(FLIGHTS), "--header", "x"), Exit.USAGE, "is not NAME=VALUE"),
        (("sub", "t", "--start", "yesterday"), Exit.USAGE, "not a valid position"),
        (("sub", "t", "--start", "2026-01-01"), Exit.USAGE, "has no time zone"),
        (("sub", "t", "--count", "-1"), Exit.USAGE, "expected 0 or more"),
        (("sub", "t", "--start", str(2**63)), Exit.USAGE, "[invalid-argument]"),
        (("sub", "t", "--format", "%q"), Exit.USAGE, "unknown placeholder '%q'"),
        (("sub", "t", "--partition", "7"), Exit.FAILURE, "[unknown-partition]"),
        (("sub", "t", "--partition", "7", "--until-end"), Exit.FAILURE, "[unknown-partition]"),
    ],
)
def test_invalid_pub_and_sub_arguments_are_refused(
    strict: Shell, words: tuple[str, ...], exit_code: Exit, told: str
) -> None:
    code, _, err = strict(*words)
    assert code == exit_code, err
    assert told in err
    assert "hint: " in err


def test_misspelled_topic_gets_a_suggestion(corgi: Shell) -> None:
    corgi("topic", "create", "people")
    for words in (("describe", "peopel"), ("delete", "peopel"), ("alter", "peopel", "--partitions", "2")):
        assert "[unknown-topic]\nhint: did you mean 'people'? Or " in corgi("topic", *words)[2]
    assert "hint: did you mean 'people'? Or create it: " in corgi("sub", "peopel", "--until-end")[2]
    assert "hint: create it: " in corgi("topic", "describe", "orders")[2]


def test_oversized_record_is_reported_and_others_are_stored(corgi: Shell, tmp_path: Path) -> None:
    corgi("topic", "create", "t", "--config", "max_batch_bytes=1024")
    path = tmp_path / "lines"
    path.write_bytes(b"small\n" + b"x" * 5000 + b"\n")
    code, _, err = corgi("pub", "t", str(path))
    assert code == Exit.FAILURE
    assert "published 1 message, 1 has no acknowledgement, from line 2 on\nerror: line 2: " in err
    assert "[record-too-large]" in err
    path.write_bytes(b'1,"a\nb"\n\n' + b"2," + b"x" * 5000 + b"\n")  # the first row spans two lines
    assert "error: line 4: " in corgi("pub", "t", str(path), "--key-column", "1")[2]


def test_status_summarizes_the_cluster(corgi: Shell) -> None:
    corgi("topic", "create", "t")  # afterwards, every Paxos group has a leader
    told = corgi.json("status")
    assert told["healthy"]
    (node,) = told["nodes"]
    assert (node["node"], node["reachable"], node["voting"], node["lag"]) == (1, True, True, 0)
    assert [group["leader"] for group in told["groups"]] == [1] * len(told["groups"])
    code, out, err = corgi("status")
    assert code == 0
    assert "127.0.0.1:" in out
    assert f"cluster {told['cluster']} is healthy" in err


def test_an_unreachable_cluster_has_its_exit_code(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """If every address refuses the connection, the command fails at once, without waiting for the connect timeout."""
    monkeypatch.setattr(connection, "CONNECT_S", 3600.0)
    with reserve_free(2) as free:
        addresses = [f"127.0.0.1:{port}" for port in free.ports]
        code, out, err = Shell(capsys)("status", "--cluster", ",".join(addresses))
    assert (code, out) == (Exit.UNREACHABLE, "")
    assert "[unreachable]" in err
    assert all(f"{address}: Connection refused" in err for address in addresses)


def test_default_is_the_dev_cluster_even_with_a_dead_node(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The tutorial kills the first node and then continues."""
    monkeypatch.delenv("CORGI_CLUSTER", raising=False)
    assert endpoint_of(None).servers == DEFAULT_SERVERS == "127.0.0.1:7450,127.0.0.1:7451,127.0.0.1:7452"


@pytest.fixture
def hosts(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """Fake the resolvable host names, so that no DNS server is queried."""
    known: set[str] = set()

    def resolve(host: str, *_: object, **__: object) -> list[object]:
        if host not in known:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return []

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    return known


def test_unknown_cluster_name_may_be_a_host_name(
    tmp_path: Path, hosts: set[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CORGI_CLUSTERS", str(tmp_path / "clusters.toml"))
    hosts |= {"node-1", "node-2"}
    assert endpoint_of("node-1").servers == "node-1:7450"
    assert endpoint_of("node-1, node-2,node-3:7000").servers == "node-1:7450,node-2:7450,node-3:7000"
    (tmp_path / "clusters.toml").write_text('node-1 = "127.0.0.1:1"\n')
    assert endpoint_of("node-1").servers == "127.0.0.1:1"
    (tmp_path / "clusters.toml").write_text('both = "node-1,node-2:7000"\nodd = ["node-1:7450"]\n')
    assert endpoint_of("both").servers == "node-1:7450,node-2:7000"
    with pytest.raises(CorgiError, match=r"odd in .* must be a string such as"):
        endpoint_of("odd")


def test_clusters_can_have_names(
    tmp_path: Path, hosts: set[str], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "clusters.toml"
    path.write_text('home = "127.0.0.1:1, 127.0.0.1:2"\n')
    monkeypatch.setenv("CORGI_CLUSTERS", str(path))
    assert endpoint_of("home").servers == "127.0.0.1:1,127.0.0.1:2"
    code, _, err = Shell(capsys)("status", "--cluster", "hoem")
    assert code == Exit.USAGE
    assert "no cluster named 'hoem', and it does not resolve" in err
    assert "known names are home" in err
    path.write_text("home = ")
    with pytest.raises(CorgiError, match="cannot be read"):
        endpoint_of("home")


@pytest.mark.parametrize("cluster", ["", "h:0", "h:99999", ":1", "h:1,nonsense", "nonsense"])
def test_invalid_cluster_does_not_fall_back_to_the_default(
    cluster: str,
    tmp_path: Path,
    hosts: set[str],
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setenv("CORGI_CLUSTERS", str(tmp_path / "none.toml"))
    code, _, err = Shell(capsys)("topic", "list", "--cluster", cluster)
    assert code == Exit.USAGE
    assert "hint: " in err


def node(number: int) -> NodeDescription:
    return NodeDescription(number, "127.0.0.1", 7449 + number, "", connected=True)


def reply(
    number: int, leader: int = 1, *, voting: bool = True, applied: int = 10, term: int = 1, digest: int = 0
) -> StatusReply:
    group = GroupStatus(GroupId(0), NodeId(leader), term, "follower", 10, applied, 0, 0, 1, digest)
    peers = tuple((NodeId(other), True, 0.01, 0.0) for other in (1, 2) if other != number)
    return StatusReply("c", NodeId(number), "corgi", 1.0, voting, peers, (group,), {})


STATUS_REFERENCE = Path(__file__).resolve().parents[2] / "docs/reference/status.md"


@pytest.mark.parametrize(
    ("replies", "problem"),
    [
        ([reply(1)], "node 2 at 127.0.0.1:7451 is unreachable"),
        ([reply(1), reply(2, voting=False)], "node 2 does not vote"),
        ([reply(1, leader=0), reply(2, leader=0)], "no leader is known for Paxos group 0"),
        ([reply(1), reply(2, leader=3, term=2)], "no leader is known for Paxos group 0"),
        ([reply(1), StatusReply("c", NodeId(2), "", 1.0, True, ((NodeId(1), False, 9.0, 0.0),), reply(2).groups, {})],
         "node 2 has no connection to node 1"),
        ([reply(1, digest=7), reply(2, digest=8)], "nodes 1, 2 diverged in Paxos group 0"),
    ],
)  # fmt: skip
def test_status_names_each_problem(replies: list[StatusReply], problem: str) -> None:
    told = survey("c", [node(1), node(2)], replies)
    assert not told["healthy"]
    assert any(problem in words for words in told["problems"])
    assert [one["text"] for one in told["findings"] if one["severity"] == "problem"] == told["problems"]
    assert all(f"`{one['code']}`" in STATUS_REFERENCE.read_text() for one in told["findings"])


@pytest.mark.parametrize("level", [2, 3, 4])
def test_a_node_that_has_not_applied_the_feature_level_is_not_healthy(level: int) -> None:
    replies = [reply(1), reply(2)]
    for one, applied in zip(replies, (level, 1), strict=True):
        one.counters.update(feature_level=applied, feature_level_noted=level)
    assert [one["code"] for one in survey("c", [node(1), node(2)], replies)["findings"]] == ["starting"]


def after_a_power_loss(number: int, topics: int) -> StatusReply:
    roles = ("follower", "recovering")
    groups = [GroupStatus(GroupId(n), NodeId(1 - n), 1, role, 10, 10, 0, 0, 1) for n, role in enumerate(roles)]
    gauges = {"memory_groups": 1.0, "memory_groups_in_doubt": 1.0, "memory_topics": float(topics)}
    peers = ((NodeId(3 - number), True, 0.01, 0.0),)
    return StatusReply("c", NodeId(number), "corgi", 1.0, not topics, peers, tuple(groups), gauges)


def test_memory_groups_without_a_majority_matter_only_with_memory_topics() -> None:
    told = survey("c", [node(1), node(2)], [after_a_power_loss(1, 1), after_a_power_loss(2, 1)])
    words = "\n".join(told["problems"])
    assert "node 1 does not vote for topics with durability memory" in words
    assert "--accept-loss memory" in words
    assert "no leader is known for Paxos group 1" in words
    assert survey("c", [node(1), node(2)], [after_a_power_loss(1, 0), after_a_power_loss(2, 0)])["healthy"]


def test_node_in_doubt_is_a_problem_if_memory_topics_lack_a_majority() -> None:
    def advised(nodes: int, replies: list[StatusReply]) -> bool:
        told = survey("c", [node(number) for number in range(1, nodes + 1)], replies)
        return "--accept-loss memory" in "\n".join(told["problems"])

    assert advised(2, [after_a_power_loss(1, 1), reply(2)])
    assert advised(3, [after_a_power_loss(1, 1), reply(2)])
    assert not advised(3, [after_a_power_loss(1, 1), reply(2), reply(3)])
    assert not advised(3, [reply(1), reply(2)])


@pytest.mark.parametrize(
    ("undecided", "in_doubt", "leader", "is_advised"),
    [(1, 1, 0, True), (0, 1, 0, False), (1, 0, 0, False), (1, 1, 3, False)],
)
def test_corrupt_vote_and_one_power_loss_advise_accepting_the_loss(
    undecided: int, in_doubt: int, leader: int, is_advised: bool
) -> None:
    replies = []
    for number in (1, 2, 3):
        one = after_a_power_loss(number, 1)
        is_in_doubt = number == 1 and bool(in_doubt)
        one.counters["memory_groups_in_doubt"] = float(is_in_doubt)
        one.counters["memory_groups_undecided"] = float(number == 2 and undecided)
        groups = (one.groups[0], replace(one.groups[1], leader=NodeId(leader)))
        replies.append(replace(one, voting=not is_in_doubt, groups=groups))
    findings = survey("c", [node(1), node(2), node(3)], replies)["findings"]
    assert ("memory-topics-unavailable" in [one["code"] for one in findings]) == is_advised


def test_log_pinned_by_stalled_topics_is_a_problem() -> None:
    held = after_a_power_loss(1, 1)
    held.counters["memory_log_bytes_held"] = 3.0 * 2**20
    told = survey("c", [node(1), node(2)], [held, reply(2)])
    assert any("node 1 cannot free 3 MiB of its log" in words for words in told["problems"])


def test_only_the_replicas_of_a_group_count_for_its_health() -> None:
    def told(number: int, role: str, applied: int, **counters: float) -> StatusReply:
        replicas = (NodeId(1), NodeId(2))
        group = GroupStatus(0, NodeId(1), 1, role, applied, applied, 0, 0, 1, 7 if number < 3 else 8, replicas)
        return StatusReply("c", NodeId(number), "corgi", 1.0, True, (), (group,), counters)

    nodes = [node(number) for number in range(1, 5)]
    others = [
        told(1, "leader", 9000),
        told(3, "absent", 0),
        told(4, "learner", 9000, values_to_come=5, values_moving=5),
    ]
    well = survey("c", nodes, [told(2, "follower", 9000), *others])
    assert well["problems"] == []
    assert [one["holds"] for one in well["nodes"]] == [[0], [0], [], []]
    assert survey("c", nodes, others)["problems"][1:] == [
        "a replica is missing in Paxos group 0",
        "Paxos group 0 has no majority and is unavailable: start 1 of the nodes 2",
    ]


def test_a_healthy_pair_has_no_problem() -> None:
    assert survey("c", [node(1), node(2)], [reply(1), reply(2)])["problems"] == []


def test_a_node_far_behind_is_a_problem() -> None:
    behind = [reply(1), reply(2, applied=10 - 5000)]
    assert survey("c", [node(1), node(2)], behind)["problems"] == ["node 2 lags by 5000 slots in a Paxos group"]


@pytest.mark.parametrize(
    "text", ["latest", "earliest", "0", "17", "2026-01-31T12:00:00Z", "2026-01-31T12:00+01:00", "90s", "7d"]
)
def test_start_positions_are_parsed(text: str) -> None:
    assert start_of(text) is not None


def test_schedules_are_put_listed_fired_and_deleted(corgi: Shell) -> None:
    corgi.json("topic", "create", "reports")
    put = corgi.json("schedule", "put", "nightly", "reports", "sales", "--cron", "0 3 29 2 *", "--zone", "Europe/Oslo")
    assert corgi.json("schedule", "list") == {"schedules": [put]}
    assert "0 3 29 2 *" in corgi("schedule", "list", "reports")[1]
    assert "invalid cron expression" in corgi("schedule", "put", "bad", "reports", "--cron", "61 * * * *")[2]
    fired = corgi.json("schedule", "fire", "nightly")
    assert fired == {"fired": "nightly", "topic": "reports", "partition": put["partition"], "offset": 0}
    assert "at offset 1" in corgi("schedule", "fire", "nightly", "reports")[2]
    assert "unknown-schedule" in corgi("schedule", "fire", "weekly")[2]
    assert corgi.json("schedule", "list") == {"schedules": [put]}
    assert corgi.json("schedule", "delete", "nightly") == {"deleted": "nightly"}
    assert "nightly" in corgi("schedule", "delete", "nightly")[2]


def test_a_repeated_pub_with_a_dedup_id_stores_nothing_and_get_prints_the_newest(corgi: Shell, tmp_path: Path) -> None:
    corgi.json("topic", "create", "results", "--config", "cleanup=compact")
    lines = tmp_path / "lines"
    for text, duplicates in (("a\nb\n", 0), ("c\nd\n", 2)):
        lines.write_text(text)
        assert corgi.json("pub", "results", str(lines), "--key", "k", "--dedup-id", "x")["duplicates"] == duplicates
    assert corgi("get", "results", "k")[:2] == (Exit.OK, "b\n")
    assert corgi.json("get", "results", "k")["offset"] == 1
    assert corgi("get", "results", "other", "-o", "json")[:2] == (Exit.FAILURE, "null\n")


def test_an_unknown_consumer_group_is_reported_with_the_closest_name(corgi: Shell) -> None:
    corgi("topic", "create", "inbox", "--queues")
    with connect_sync(os.environ["CORGI_CLUSTER"]) as mq:
        mq.publish_many("inbox", [("a", b"x"), ("b", b"x")])
        mq.queues.purge("inbox", "a", group="billing")
    for words in (
        ("queue", "list", "inbox", "--group"),
        ("queue", "stats", "inbox", "--group"),
        ("queue", "show", "inbox", "b", "--group"),
        ("queue", "peek", "inbox", "b", "--group"),
    ):
        code, _, err = corgi(*words, "biling")
        assert code == Exit.OK
        assert "'biling' is unknown" in err
        assert "did you mean 'billing'?" in err
        assert "unknown" not in corgi(*words, "billing")[2]
    assert corgi.json("queue", "list", "inbox", "--group", "biling")["total"] == 2
    assert "did you mean 'billing'?" in corgi("group", "describe", "biling")[2]
    assert "did you mean 'billing'?" in corgi("dlq", "list", "inbox", "biling")[2]
