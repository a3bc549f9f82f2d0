"""Dead-letter queues and move tasks of the SQS API."""

import asyncio
import json
import threading
import time
from typing import Any

import pytest
from sqs_api_support import (
    TYPED,
    dead_lettered,
    entries,
    exhaust,
    other_fixture,  # noqa: F401 - a fixture
    refusing_fixture,  # noqa: F401 - a fixture
    site_fixture,  # noqa: F401 - a fixture
    task_of,
)
from sqs_support import Queue, Site, bodies, code_of, redrive_to

from corgi import CorgiError, Verdict
from corgi.broker.queues import management
from corgi.cli.main import main
from corgi.gateway.sqs import moves, sending
from waiting import PATIENCE_S, eventually_sync

pytestmark = pytest.mark.long


@pytest.mark.parametrize("fifo", [False, True])
def test_dead_letters_keep_their_identity(site: Site, fifo: bool) -> None:
    queue, dead, sent = dead_lettered(site, 2, fifo=fifo)
    letters = dead.expect(2)
    assert [one["MessageId"] for one in letters] == [one["MessageId"] for one in sent]
    assert (letters[0]["MessageAttributes"], queue.counts()) == (TYPED, (0, 0, 0))
    assert letters[0]["Attributes"]["DeadLetterQueueSourceArn"] == queue.arn
    assert ("MessageGroupId" in letters[0]["Attributes"]) == fifo
    assert dead.list_dead_letter_source_queues()["queueUrls"] == [queue.url]
    assert json.loads(queue.attributes()["RedrivePolicy"]) == json.loads(redrive_to(dead))
    queue.set_queue_attributes(Attributes={"RedrivePolicy": ""})
    assert dead.list_dead_letter_source_queues()["queueUrls"] == []


@pytest.mark.parametrize("fifo", [False, True])
def test_a_message_keeps_its_id_through_a_chain_of_dead_letter_queues(site: Site, fifo: bool) -> None:
    _, dead, sent = dead_lettered(site, 2, fifo=fifo)
    sent.append(dead.send("sent directly", "h"))
    for _ in range(2):
        source, dead = dead, site.queue(fifo=fifo)
        source.set_queue_attributes(Attributes={"RedrivePolicy": redrive_to(dead)})
        exhaust(source, dead, 3)
    letters = dead.expect(3)
    assert {one["MessageId"] for one in letters} == {one["MessageId"] for one in sent}
    assert {one["Attributes"]["DeadLetterQueueSourceArn"] for one in letters} == {source.arn}
    assert {name for one in letters for name in one.get("MessageAttributes", ())} == TYPED.keys()


def test_a_moved_message_has_a_new_id_that_it_keeps(site: Site) -> None:
    _, first, [sent] = dead_lettered(site, 1)
    second = site.queue()
    first.set_queue_attributes(Attributes={"RedrivePolicy": redrive_to(second)})
    exhaust(first, second, 1)
    site.sqs.start_message_move_task(SourceArn=second.arn)
    task_of(site, second, "COMPLETED")
    [moved] = first.expect(1, VisibilityTimeout=0)
    exhaust(first, second, 1)
    assert second.expect(1)[0]["MessageId"] == moved["MessageId"] != sent["MessageId"]


@pytest.mark.parametrize("permission", ["allowAll", "denyAll"])
def test_source_arns_may_be_null(site: Site, permission: str) -> None:
    queue = site.queue(RedriveAllowPolicy=json.dumps({"redrivePermission": permission, "sourceQueueArns": None}))
    assert json.loads(queue.attributes()["RedriveAllowPolicy"]) == {"redrivePermission": permission}
    policy = json.dumps({"redrivePermission": "byQueue", "sourceQueueArns": None})
    assert code_of(queue.set_queue_attributes, Attributes={"RedriveAllowPolicy": policy}) == "InvalidParameterValue"


@pytest.mark.parametrize("fifo", [False, True])
def test_corgi_dlq_acts_on_the_dead_letter_queue(site: Site, capsys, monkeypatch, fifo: bool) -> None:
    monkeypatch.setattr(management, "LISTED_RANGES_MAX", 1)
    queue, dead, _ = dead_lettered(site, 4, fifo=fifo)
    dead.send("from elsewhere", "g")
    letters = site.mq.dead_letters(queue.name, group="sqs")
    assert site.run(letters.drop(lambda letter: letter.value == b"1")) == (1, 0)
    first = site.run(letters.page(limit=2))
    assert [one.value for one in (*first.items, *site.run(letters.page(after=first.next)).items)] == [b"0", b"2", b"3"]
    assert main(["dlq", "list", queue.name, "sqs", "--output", "json", "--cluster", site.servers]) == 0
    assert [one["from_offset"] for one in json.loads(capsys.readouterr().out)] == [0, 2, 3]
    assert site.run(letters.retry()) == (3, 0)
    got = queue.expect(3)
    assert (bodies(got), got[0]["MessageAttributes"]) == (list("023"), TYPED)
    assert bodies(dead.receive(WaitTimeSeconds=20)) == ["from elsewhere"]


def test_a_message_that_the_sdk_rejects_moves_to_the_dead_letter_queue(site: Site) -> None:
    queue, dead, _ = dead_lettered(site, 0)
    queue.send("bad")
    [leased] = site.run(site.mq.leases.receive(queue.name, group="sqs"))
    assert site.run(site.mq.leases.settle(queue.name, [Verdict(leased.receipt, "reject")])) == [None]
    assert bodies(dead.expect(1)) == ["bad"]


def test_a_dead_letter_queue_chooses_its_sources(site: Site, refusing: dict[bool, Queue]) -> None:
    allowed = site.queue()
    policy = {"redrivePermission": "byQueue", "sourceQueueArns": [allowed.arn]}
    dead = site.queue(RedriveAllowPolicy=json.dumps(policy))
    assert json.loads(dead.attributes()["RedriveAllowPolicy"]) == policy
    codes = [
        code_of(queue.set_queue_attributes, Attributes={"RedrivePolicy": redrive_to(target)})
        for queue, target in [(allowed, dead), (refusing[False], dead), (refusing[True], allowed), (allowed, allowed)]
    ]
    assert codes == ["", *["InvalidParameterValue"] * 3]


@pytest.mark.parametrize("fifo", [False, True])
def test_a_task_moves_messages_back(site: Site, other: Any, fifo: bool) -> None:
    queue, dead, _ = dead_lettered(site, 3, fifo=fifo)
    other.start_message_move_task(SourceArn=dead.arn)
    task = task_of(site, dead, "COMPLETED")
    assert (task["ApproximateNumberOfMessagesMoved"], task["ApproximateNumberOfMessagesToMove"]) == (3, 3)
    got = queue.expect(3)
    assert (bodies(got), got[0]["MessageAttributes"], dead.counts()) == (list("012"), TYPED, (0, 0, 0))
    assert "DeadLetterQueueSourceArn" not in got[0]["Attributes"]


def test_a_task_is_cancelled_through_another_gateway(site: Site, other: Any) -> None:
    _, dead, _ = dead_lettered(site, 0)
    target = site.queue()
    site.run(site.mq.publish_many(dead.name, [b"x"] * 500))
    members = {"SourceArn": dead.arn, "DestinationArn": target.arn, "MaxNumberOfMessagesPerSecond": 1}
    handle = site.sqs.start_message_move_task(**members)["TaskHandle"]
    assert task_of(site, dead, "RUNNING").items() >= {**members, "TaskHandle": handle}.items()
    assert code_of(other.start_message_move_task, **members) == "UnsupportedOperation"
    other.cancel_message_move_task(TaskHandle=handle)
    moved = task_of(site, dead, "CANCELLED")["ApproximateNumberOfMessagesMoved"]
    assert (target.counts()[0], dead.counts()[0]) == (moved, 500 - moved)
    assert code_of(other.cancel_message_move_task, TaskHandle=handle) == "ResourceNotFoundException"


def test_old_task_handle_cancels_no_other_task(site: Site) -> None:
    """The first tasks of two queues have the same number, like those of a queue and its replacement."""
    _, old, _ = dead_lettered(site, 0)
    _, new, _ = dead_lettered(site, 0)
    site.run(site.mq.publish_many(new.name, [b"x"] * 500))
    members = {"DestinationArn": site.queue().arn, "MaxNumberOfMessagesPerSecond": 1}
    stale = site.sqs.start_message_move_task(SourceArn=old.arn, **members)["TaskHandle"].replace(old.name, new.name)
    current = site.sqs.start_message_move_task(SourceArn=new.arn, **members)["TaskHandle"]
    assert code_of(site.sqs.cancel_message_move_task, TaskHandle=stale) == "ResourceNotFoundException"
    site.sqs.cancel_message_move_task(TaskHandle=current)
    task_of(site, new, "CANCELLED")


def replace_during_task(
    site: Site, monkeypatch: pytest.MonkeyPatch, dead: Queue, target: Queue, replaced: Queue, when: str
) -> None:
    """Run a task for two messages. Just "before" or "after" its first poll, replace a queue by one with two others."""
    ended = threading.Event()
    poll_leases, run = moves.poll_leases, moves._run

    def replace() -> None:
        replaced.delete_queue()
        site.sqs.create_queue(QueueName=replaced.name)
        for _ in range(2):
            replaced.send("new")

    async def poll_once(*arguments: Any) -> Any:
        monkeypatch.setattr(moves, "poll_leases", poll_leases)
        if when == "before":
            await asyncio.to_thread(replace)
        found = await poll_leases(*arguments)
        if when == "after":
            await asyncio.to_thread(replace)
        return found

    async def run_to_end(*arguments: Any) -> None:
        await run(*arguments)
        ended.set()

    monkeypatch.setattr(moves, "STEP_MESSAGES", 1)
    monkeypatch.setattr(moves, "poll_leases", poll_once)
    monkeypatch.setattr(moves, "_run", run_to_end)
    for _ in range(2):
        dead.send("old")
    site.sqs.start_message_move_task(SourceArn=dead.arn, DestinationArn=target.arn)
    assert ended.wait(PATIENCE_S)


@pytest.mark.parametrize("when", ["before", "after"])
def test_a_task_leaves_a_recreated_source_alone(site: Site, monkeypatch: pytest.MonkeyPatch, when: str) -> None:
    _, dead, _ = dead_lettered(site, 0)
    target = site.queue()
    replace_during_task(site, monkeypatch, dead, target, dead, when)
    eventually_sync(lambda: (dead.counts(), target.counts()) == ((2, 0, 0), (0, 0, 0)))
    assert not site.sqs.list_message_move_tasks(SourceArn=dead.arn).get("Results")


def test_a_task_fails_if_its_destination_is_recreated(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    _, dead, _ = dead_lettered(site, 0)
    target = site.queue()
    replace_during_task(site, monkeypatch, dead, target, target, "after")
    eventually_sync(lambda: (dead.counts(), target.counts()) == ((2, 0, 0), (2, 0, 0)))
    assert "was deleted" in task_of(site, dead, "FAILED")["FailureReason"]


def test_a_task_fails_without_a_destination(site: Site) -> None:
    queue, dead, _ = dead_lettered(site, 0)
    dead.send("sent directly")
    site.sqs.start_message_move_task(SourceArn=dead.arn)
    assert "CouldNotDetermineMessageSource" in task_of(site, dead, "FAILED")["FailureReason"]
    assert bodies(dead.expect(1)) == ["sent directly"]
    assert code_of(site.sqs.start_message_move_task, SourceArn=queue.arn) == "InvalidParameterValue"
    assert code_of(site.sqs.list_message_move_tasks, SourceArn=queue.arn + "x") == "ResourceNotFoundException"


@pytest.mark.parametrize("step", [1, 100])
@pytest.mark.parametrize("fifo", [False, True])
def test_a_task_skips_messages_without_a_source(
    site: Site, monkeypatch: pytest.MonkeyPatch, fifo: bool, step: int
) -> None:
    monkeypatch.setattr(moves, "STEP_MESSAGES", step)
    deleted, dead, _ = dead_lettered(site, 1, fifo=fifo)
    deleted.delete_queue()
    direct = dead.send("sent directly", "direct")
    queue = site.queue(fifo=fifo, RedrivePolicy=redrive_to(dead))
    for _ in range(2):  # the next task gets past them too
        for body in "abc":
            queue.send(body, "letters")
        exhaust(queue, dead, 5)
        site.sqs.start_message_move_task(SourceArn=dead.arn)
        task = task_of(site, dead, "COMPLETED")
        assert (task["ApproximateNumberOfMessagesMoved"], task["ApproximateNumberOfMessagesToMove"]) == (3, 5)
        assert task["FailureReason"].startswith("CouldNotDetermineMessageSource: 2 ")
        moved = queue.expect(3)
        assert (bodies(moved) if fifo else sorted(bodies(moved))) == list("abc")
        queue.delete(*moved)
    left = {one["Body"]: one["MessageId"] for one in dead.expect(2, VisibilityTimeout=600)}
    assert (sorted(left), left["sent directly"]) == (["0", "sent directly"], direct["MessageId"])


def blocked_group(site: Site, count: int) -> tuple[Queue, Queue]:
    """Return a FIFO queue and its dead-letter queue, in which letters wait behind a message that was sent directly."""
    queue, dead, _ = dead_lettered(site, 0, fifo=True)
    dead.send("sent directly", "g")
    for number in range(count):
        queue.send(str(number), "g")
    exhaust(queue, dead, count + 1)
    dead.expect(1, VisibilityTimeout=0)  # from now on it is received alone
    eventually_sync(lambda: dead.counts()[1] == 0)
    return queue, dead


@pytest.mark.parametrize("limit", [2, 100])
def test_a_skipped_message_does_not_block_its_group(site: Site, monkeypatch: pytest.MonkeyPatch, limit: int) -> None:
    monkeypatch.setattr(moves, "STEP_MESSAGES", limit)
    monkeypatch.setattr(moves, "UNDELETED_MAX", limit)
    queue, dead = blocked_group(site, 5)
    site.sqs.start_message_move_task(SourceArn=dead.arn)
    assert task_of(site, dead, "COMPLETED")["ApproximateNumberOfMessagesMoved"] == 5
    assert (bodies(queue.expect(5)), sum(queue.counts()), sum(dead.counts())) == (list("01234"), 5, 1)
    assert bodies(dead.expect(1)) == ["sent directly"]


def test_a_task_is_cancelled_behind_a_skipped_message(site: Site) -> None:
    queue, dead = blocked_group(site, 40)
    started = site.sqs.start_message_move_task(SourceArn=dead.arn, MaxNumberOfMessagesPerSecond=1)
    eventually_sync(lambda: queue.counts()[0])
    site.sqs.cancel_message_move_task(TaskHandle=started["TaskHandle"])
    moved = task_of(site, dead, "CANCELLED")["ApproximateNumberOfMessagesMoved"]
    assert (sum(queue.counts()), sum(dead.counts())) == (moved, 41 - moved)
    assert moved < 40


def test_a_failed_copy_behind_a_skipped_message_deletes_nothing(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    queue, dead = blocked_group(site, 4)
    publish = sending._publish

    async def refuse_third(mq: Any, message: Any, now_ms: int) -> Any:
        return CorgiError("disk-full", "no space") if message.value == b"2" else await publish(mq, message, now_ms)

    with monkeypatch.context() as patch:
        patch.setattr(sending, "_publish", refuse_third)
        site.sqs.start_message_move_task(SourceArn=dead.arn)
        assert task_of(site, dead, "FAILED")["FailureReason"] == "no space"
    assert (sum(queue.counts()), sum(dead.counts())) == (2, 3)
    eventually_sync(lambda: dead.counts()[1] == 0)
    site.sqs.start_message_move_task(SourceArn=dead.arn)
    task_of(site, dead, "COMPLETED")
    assert (bodies(queue.expect(4)), sum(dead.counts())) == (list("0123"), 1)


def test_a_task_holds_a_limited_number_of_skipped_messages(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(moves, "STEP_MESSAGES", 1)
    monkeypatch.setattr(moves, "SKIPPED_MAX", 2)
    _, dead, _ = dead_lettered(site, 0)
    dead.send_message_batch(Entries=entries("MessageBody", list("abc")))
    site.sqs.start_message_move_task(SourceArn=dead.arn)
    assert task_of(site, dead, "FAILED")["FailureReason"].startswith("CouldNotDetermineMessageSource: 2 ")
    assert sorted(bodies(dead.expect(3))) == list("abc")


def test_a_cancelled_task_releases_skipped_messages(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(moves, "LEASE_S", 3_600)
    queue, dead, _ = dead_lettered(site, 0)
    dead.send("sent directly")
    for _ in range(6):
        queue.send_message_batch(Entries=entries("MessageBody", ["x"] * 10))
    exhaust(queue, dead, 61)
    started = site.sqs.start_message_move_task(SourceArn=dead.arn, MaxNumberOfMessagesPerSecond=1)
    eventually_sync(lambda: queue.counts()[0] and dead.counts()[1])
    site.sqs.cancel_message_move_task(TaskHandle=started["TaskHandle"])
    task_of(site, dead, "CANCELLED")
    eventually_sync(lambda: dead.counts()[1] == 0)


def test_a_task_that_dies_after_copying_repeats_nothing(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    queue, dead, _ = dead_lettered(site, 2)

    async def copy_and_die(call: Any, source: Any, *_: Any) -> None:
        found = await moves.poll_leases(call.mq.leases, source.name, moves.PollTerms("sqs", 10, 0, 20))
        await moves.publish_in_order(
            call.mq, [moves._copy(leased.message, "") for leased in found], int(time.time() * 1000)
        )

    with monkeypatch.context() as patch:
        patch.setattr(moves, "_run", copy_and_die)
        patch.setattr(moves, "LOST_MS", -1_000)
        site.sqs.start_message_move_task(SourceArn=dead.arn)
        eventually_sync(lambda: (queue.counts()[0], dead.counts()[0]) == (2, 2))
        assert "has stopped" in task_of(site, dead, "FAILED")["FailureReason"]
        patch.undo()
        patch.setattr(moves, "_tasks_of", lambda source, real=moves._tasks_of: [t for t in real(source) if t.moved])
        site.sqs.start_message_move_task(SourceArn=dead.arn)
        eventually_sync(lambda: dead.counts() == (0, 0, 0))
    assert queue.counts() == (2, 0, 0)
