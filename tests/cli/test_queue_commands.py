"""Output and exit codes of the commands for jobs, queues, schedules and consumer groups."""

import os
import signal
import subprocess
import sys

import pytest
from command_support import (
    Shell,
    corgi_fixture,  # noqa: F401 - a fixture
)

from corgi import Verdict
from corgi.cli.exit_codes import Exit
from corgi.client.blocking.corgi import connect as connect_sync
from waiting import PATIENCE_S

pytestmark = pytest.mark.long


def test_lists_mark_paused_keys(corgi: Shell) -> None:
    corgi("topic", "create", "mail", "--queues", "--partitions", "1")
    with connect_sync(os.environ["CORGI_CLUSTER"]) as mq:
        mq.publish_many("mail", [("ada", b"1"), ("ada", b"2"), ("bob", b"3")])
        mq.groups.create("g", "mail")
        mq.queues.pause("mail", group="g", key="ada")
    queues, jobs = ("queue", "list", "mail", "-g", "g"), ("job", "list", "mail", "-g", "g", "--state", "ready")
    assert [line.split()[-1] for line in corgi(*queues)[1].splitlines()[1:]] == ["paused", "ready"]
    assert ["paused" in line for line in corgi(*jobs)[1].splitlines()[1:]] == [True, True, False]
    assert [queue["paused"] for queue in corgi.json(*queues)["queues"]] == [True, False]
    assert [job["paused"] for job in corgi.json(*jobs)["jobs"]] == [True, True, False]
    assert corgi("queue", "show", "mail", "ada", "-g", "g")[1].split()[-1] == "paused"
    corgi("queue", "pause", "mail", "-g", "g")
    assert corgi.json("queue", "show", "mail", "bob", "-g", "g")["paused"]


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
        mq.groups.create("g", "tasks")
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
        mq.groups.create("g", "tasks")
        for delay in (None, "1h"):
            mq.publish("tasks", b"body", key="ada", headers={"id": b"id-1", "task": b"mail"}, delay=delay)
    command = ("job", "cancel", "tasks", "-g", "g", "--all")
    assert "--all and --task-name require each other" in corgi(*command)[2]
    _, _, err = corgi(*command, "--task-name", "mail")
    assert "cancelled 2 tasks named mail" in err
    assert "warning: callers get no result" in err
    assert corgi.json(*command, "--task-name", "mail") == {"count": 0}


def test_queue_top_shows_the_busiest_queues(corgi: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("corgi.broker.queues.top.WINDOW_S", 3600.0)
    corgi("topic", "create", "inbox", "--queues")
    assert corgi.json("queue", "top", "inbox", "--once") == {"total": 0.0, "queues": []}
    with connect_sync(os.environ["CORGI_CLUSTER"]) as mq:
        mq.publish_many("inbox", [("busy", b"x")] * 20 + [("\x1b[2Jevil\nkey", b"x")] * 10 + [("quiet", b"x")])
    found = corgi.json("queue", "top", "inbox", "--once", "--limit", "2")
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
        mq.groups.create("push", "inbox")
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
        (("queue", "list", "inbox"), Exit.USAGE, "error: --group is missing [invalid-argument]"),
        (("queue", "list"), Exit.USAGE, "error: TOPIC is missing [invalid-argument]"),
        (("queue", "list", "inbox", "--group"), Exit.USAGE, "requires an argument"),
        (("dlq", "list", "inbx", "push"), Exit.FAILURE, "did you mean 'inbox'?"),
        (("dlq", "list", "inbox", "nobody"), Exit.FAILURE, "there is no consumer group 'nobody' [unknown-group]"),
        (("trace", "inbox", "--at", "7@0"), Exit.FAILURE, "error: inbox has partitions 0 to 0, not 7"),
        (("trace", "inbox", "--at", "0@7"), Exit.FAILURE, "hint: see: corgi topic describe inbox"),
    ):
        code, out, err = corgi(*words)
        assert (code, out) == (exit_code, ""), words
        assert told in err, words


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


def test_an_unknown_consumer_group_is_reported_with_the_closest_name(corgi: Shell) -> None:
    corgi("topic", "create", "inbox", "--queues")
    with connect_sync(os.environ["CORGI_CLUSTER"]) as mq:
        mq.publish_many("inbox", [("a", b"x"), ("b", b"x")])
        mq.groups.create("billing", "inbox")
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
    code, _, err = corgi("queue", "pause", "inbox", "--group", "biling")
    assert (code, "did you mean 'billing'?" in err) == (Exit.FAILURE, True)
    assert corgi.json("queue", "list", "inbox", "--group", "biling")["total"] == 2
    assert "did you mean 'billing'?" in corgi("group", "describe", "biling")[2]
    assert "did you mean 'billing'?" in corgi("dlq", "list", "inbox", "biling")[2]
