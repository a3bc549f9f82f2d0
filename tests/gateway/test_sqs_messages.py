"""Sending and receiving through the SQS API, in standard and FIFO queues."""

import hashlib
import socket
import time
import uuid
from typing import Any
from urllib.parse import urlencode

import httpx
import pytest
from sqs_api_support import (
    MARKUP,
    TRACE,
    TYPED,
    dead_lettered,
    entries,
    exhaust,
    http_fixture,  # noqa: F401 - a fixture
    other_fixture,  # noqa: F401 - a fixture
    refusing_fixture,  # noqa: F401 - a fixture
    site_fixture,  # noqa: F401 - a fixture
    task_of,
)
from sqs_support import Queue, Site, bodies, code_of

from corgi import CorgiError
from corgi.gateway.sqs import sending
from corgi.gateway.sqs.records import without_scope
from waiting import eventually_sync

pytestmark = pytest.mark.long


def failures(response: dict[str, Any]) -> dict[str, str]:
    assert all(failed["SenderFault"] for failed in response["Failed"])
    return {failed["Id"]: failed["Code"] for failed in response["Failed"]}


def test_a_message_keeps_its_content(site: Site, other: Any) -> None:
    queue, trace = site.queue(), {"AWSTraceHeader": {"DataType": "String", "StringValue": "Root=1-5759e988"}}
    sent = queue.send(MARKUP, MessageAttributes=TYPED, MessageSystemAttributes=trace)
    [got] = Queue(other, queue.url).expect(1)
    assert (got["Body"], got["MessageAttributes"]) == (MARKUP, TYPED)
    assert got["MD5OfBody"] == sent["MD5OfMessageBody"] == hashlib.md5(MARKUP.encode()).hexdigest()
    assert got["MD5OfMessageAttributes"] == sent["MD5OfMessageAttributes"]
    assert got["MessageId"] == sent["MessageId"] == str(uuid.UUID(sent["MessageId"]))
    assert (got["Attributes"]["AWSTraceHeader"], got["Attributes"]["ApproximateReceiveCount"]) == (
        "Root=1-5759e988",
        "1",
    )
    queue.delete(got, got)
    assert queue.counts() == (0, 0, 0)


def test_the_digest_of_attributes_follows_the_developer_guide(site: Site) -> None:
    attributes = {"b": {"DataType": "Binary", "BinaryValue": b"\7"}, "a": {"DataType": "Number", "StringValue": "12"}}
    encoded = b"\0\0\0\1a\0\0\0\6Number\1\0\0\0\00212" + b"\0\0\0\1b\0\0\0\6Binary\2\0\0\0\1\7"
    sent = site.queue().send("x", MessageAttributes=attributes)
    assert sent["MD5OfMessageAttributes"] == hashlib.md5(encoded).hexdigest()


def test_only_requested_attributes_are_returned(site: Site) -> None:
    queue = site.queue()
    queue.send("x", MessageAttributes=TYPED)
    for names, expected in [
        ([], []),
        (["text", "x"], ["text"]),
        (["trace.*"], ["trace.id", "trace.raw"]),
        (["te.*", "readable.*"], ["text", "readable"]),
        (["te"], []),
        ([".*"], TYPED),
        (["*"], TYPED),
    ]:
        members = {"MessageAttributeNames": names, "MessageSystemAttributeNames": [], "VisibilityTimeout": 0}
        [got] = queue.expect(1, AttributeNames=["SentTimestamp"], **members)
        assert (list(got.get("MessageAttributes", ())), list(got["Attributes"])) == (list(expected), ["SentTimestamp"])
        assert ("MD5OfMessageAttributes" in got) == bool(expected)


def test_the_largest_messages(site: Site) -> None:
    queue, body = site.queue(), "é" * 2**19
    for _ in range(5):
        queue.send(body)
    assert code_of(queue.send_message, MessageBody=body + "x") == "InvalidParameterValue"
    assert code_of(queue.send_message_batch, Entries=entries("MessageBody", [body, "x"])) == "BatchRequestTooLong"
    assert bodies(queue.expect(5)) == [body] * 5


def attribute(name: str, kind: str = "String", **value: Any) -> dict[str, Any]:
    return {"MessageAttributes": {name: {"DataType": kind, **(value or {"StringValue": "x"})}}}


INVALID_MESSAGES = pytest.mark.parametrize(
    ("members", "code"),
    [
        ({"MessageBody": ""}, "MissingParameter"),
        ({"MessageBody": "a\x00"}, "InvalidMessageContents"),
        ({"MessageBody": "\uffff"}, "InvalidMessageContents"),
        ({"MessageBody": "x" * 2045, **attribute("a")}, "InvalidParameterValue"),
        ({"DelaySeconds": 901}, "InvalidParameterValue"),
        ({"MessageDeduplicationId": "a b"}, "InvalidParameterValue"),
        ({"MessageGroupId": "a b"}, "InvalidParameterValue"),
        *[(attribute(name), "InvalidParameterValue") for name in ("", ".a", "a..b", "AWS.a", "corgi-expires-at", "é")],
        (attribute("a", "Text"), "InvalidParameterValue"),
        (attribute("a", "Number"), "InvalidParameterValue"),
        (attribute("a", "Binary"), "InvalidParameterValue"),
        (attribute("a", StringValue=""), "InvalidParameterValue"),
        (attribute("a", StringValue="\x01"), "InvalidParameterValue"),
        (attribute("a", StringListValues=["x"]), "UnsupportedOperation"),
        ({"MessageAttributes": dict.fromkeys("abcdefghijk", TYPED["text"])}, "InvalidParameterValue"),
        ({"MessageSystemAttributes": {"SenderId": TYPED["text"]}}, "InvalidParameterValue"),
    ],
    ids=lambda value: ascii(value)[:60],
)


@INVALID_MESSAGES
def test_invalid_messages_are_not_stored(refusing: dict[bool, Queue], members: dict[str, Any], code: str) -> None:
    assert code_of(refusing[False].send_message, **{"MessageBody": "x", **members}) == code
    assert refusing[False].counts() == (0, 0, 0)


@INVALID_MESSAGES
def test_an_invalid_entry_fails_alone_in_a_standard_queue(site: Site, members: dict[str, Any], code: str) -> None:
    queue, batch = site.queue(MaximumMessageSize=2048), entries("MessageBody", ["a", "b", "c"])
    batch[1] |= members
    [(id_, found)] = failures(queue.send_message_batch(Entries=batch)).items()
    assert (id_, found.removeprefix("AWS.SimpleQueueService."), queue.counts()) == ("1", code, (2, 0, 0))


@INVALID_MESSAGES
def test_an_invalid_entry_fails_a_fifo_batch(refusing: dict[bool, Queue], members: dict[str, Any], code: str) -> None:
    batch = [one | {"MessageDeduplicationId": one["Id"]} for one in entries("MessageBody", ["a", "b", "c"])]
    batch = [one | {"MessageGroupId": "g"} for one in batch]
    batch[1] |= members
    assert code_of(refusing[True].send_message_batch, Entries=batch) == code
    assert refusing[True].counts() == (0, 0, 0)


@pytest.mark.parametrize(
    ("absent", "code"), [("MessageGroupId", "MissingParameter"), ("MessageDeduplicationId", "InvalidParameterValue")]
)
def test_a_fifo_batch_needs_the_ids_of_every_entry(refusing: dict[bool, Queue], absent: str, code: str) -> None:
    batch = entries("MessageDeduplicationId", ["a", "b"], MessageBody="x", MessageGroupId="g")
    del batch[1][absent]
    assert code_of(refusing[True].send_message_batch, Entries=batch) == code
    assert refusing[True].counts() == (0, 0, 0)


def test_a_standard_queue_refuses_a_deduplication_id(refusing: dict[bool, Queue]) -> None:
    assert code_of(refusing[False].send_message, MessageBody="x", MessageDeduplicationId="a") == "InvalidParameterValue"


@pytest.mark.parametrize("action", ["delete_message", "change_message_visibility"])
def test_an_entry_without_a_receipt_handle_fails_alone(site: Site, action: str) -> None:
    queue = site.queue()
    queue.send("x")
    members = {} if action == "delete_message" else {"VisibilityTimeout": 0}
    batch = entries("ReceiptHandle", [None, queue.expect(1)[0]["ReceiptHandle"], ""], **members)
    answer = getattr(queue, f"{action}_batch")(Entries=batch)
    assert failures(answer) == {"0": "MissingParameter", "2": "ReceiptHandleIsInvalid"}
    assert bodies(queue.receive(WaitTimeSeconds=20 if members else 0)) == (["x"] if members else [])
    assert code_of(getattr(queue, action), **members) == "MissingParameter"


@pytest.mark.parametrize(
    ("header", "expected"), [(TRACE, TRACE), ("", None), ("x" * 2_000, None), ("Root=\xff", None)], ids=range(4)
)
def test_the_trace_header_covers_entries_without_their_own(
    site: Site, http: httpx.Client, header: str, expected: str | None
) -> None:
    queue, batch = site.queue(), entries("MessageBody", ["plain", "own"])
    batch[1]["MessageSystemAttributes"] = {"AWSTraceHeader": {"DataType": "String", "StringValue": "Root=own"}}
    headers = {"x-amz-target": "AmazonSQS.SendMessageBatch", "x-amzn-trace-id": header.encode("latin-1")}
    sent = http.post("/", json={"QueueUrl": queue.url, "Entries": batch}, headers=headers).json()
    assert ["MD5OfMessageSystemAttributes" in one for one in sent["Successful"]] == [False, True]
    traces = {one["Body"]: one["Attributes"].get("AWSTraceHeader") for one in queue.expect(2)}
    assert traces == {"plain": expected, "own": "Root=own"}


def test_a_move_continues_submitted_jobs(site: Site) -> None:
    mq, dead = site.mq, site.queue()
    settings = {"cleanup": "settled", "cleanup_groups": ["sqs"], "redrive_topic": dead.name, "redrive_attempts": 1}
    site.run(mq.topics.create("submitted", partitions=3, queues=True, keyless=True, results="1h", **settings))
    jobs = [site.run(mq.submit("submitted", b"x", partition=partition)) for partition in range(3)]
    site.run(mq.run(lambda message: message.reject(), "submitted", group="sqs", until_idle=True))
    site.sqs.start_message_move_task(SourceArn=dead.arn)
    task_of(site, dead, "COMPLETED")
    assert [site.run(job.status()).state for job in jobs] == ["ready"] * 3
    site.run(mq.run(lambda _: b"done", "submitted", group="sqs", results=True, until_idle=True))
    assert [site.run(job.result()) for job in jobs] == [b"done"] * 3


def test_the_trace_header_survives_a_dead_letter_queue_and_a_move(site: Site, http: httpx.Client) -> None:
    queue, dead, _ = dead_lettered(site, 0)
    http.post(queue.url, data={"Action": "SendMessage", "MessageBody": "x"}, headers={"x-amzn-trace-id": TRACE})
    exhaust(queue, dead, 1)
    site.sqs.start_message_move_task(SourceArn=dead.arn)
    [got] = queue.expect(1)
    assert (got["Attributes"]["AWSTraceHeader"], "MessageAttributes" in got) == (TRACE, False)


@pytest.mark.parametrize(
    "members",
    [{"MaxNumberOfMessages": 0}, {"MaxNumberOfMessages": 11}, {"WaitTimeSeconds": 21}, {"VisibilityTimeout": -1}],
)
def test_invalid_receives(refusing: dict[bool, Queue], members: dict[str, int]) -> None:
    assert code_of(refusing[False].receive_message, **members) == "InvalidParameterValue"


@pytest.mark.parametrize("action", ["send_message_batch", "delete_message_batch", "change_message_visibility_batch"])
def test_invalid_batches(refusing: dict[bool, Queue], action: str) -> None:
    call, member = getattr(refusing[False], action), "MessageBody" if "send" in action else "ReceiptHandle"
    assert code_of(call, Entries=[]) == "EmptyBatchRequest"
    assert code_of(call, Entries=entries(member, ["x"] * 11)) == "TooManyEntriesInBatchRequest"
    assert code_of(call, Entries=entries(member, ["x"] * 2, Id="same")) == "BatchEntryIdsNotDistinct"
    assert code_of(call, Entries=entries(member, ["x"], Id="a.b")) == "InvalidBatchEntryId"
    assert code_of(call, Entries=entries(member, ["x"], Id="")) == "InvalidBatchEntryId"
    assert code_of(call, Entries=[{member: "x"}]) == "MissingParameter"
    assert code_of(call, Entries=entries(member, ["x"]), QueueUrl="absent") == "NonExistentQueue"


def test_batches_fail_partially(site: Site) -> None:
    queue = site.queue()
    sent = queue.send_message_batch(Entries=entries("MessageBody", ["a", "\x00", "c"]))
    assert failures(sent) == {"1": "InvalidMessageContents"}
    got = queue.expect(2)
    assert [one["MessageId"] for one in got] == [one["MessageId"] for one in sent["Successful"]]
    handles = [one["ReceiptHandle"] for one in got]
    deleted = queue.delete_message_batch(Entries=entries("ReceiptHandle", ["wrong", handles[0]]))
    assert (failures(deleted), deleted["Successful"]) == ({"0": "ReceiptHandleIsInvalid"}, [{"Id": "1"}])
    changes = entries("ReceiptHandle", [*handles, handles[1]], VisibilityTimeout=0)
    changes[2]["VisibilityTimeout"] = 43_201
    changed = queue.change_message_visibility_batch(Entries=changes)
    assert failures(changed) == {"0": "AWS.SimpleQueueService.MessageNotInflight", "2": "InvalidParameterValue"}
    assert bodies(queue.expect(1)) == ["c"]


def test_an_old_handle_does_not_touch_a_later_receive(site: Site, other: Any) -> None:
    queue = site.queue()
    queue.send("x")
    [first] = queue.expect(1)
    assert queue.receive() == []
    Queue(other, queue.url).change_message_visibility(ReceiptHandle=first["ReceiptHandle"], VisibilityTimeout=0)
    [second] = queue.expect(1)
    assert (second["MessageId"], second["Attributes"]["ApproximateReceiveCount"]) == (first["MessageId"], "2")
    queue.delete(first)
    with pytest.raises(site.sqs.exceptions.MessageNotInflight):
        queue.change_message_visibility(ReceiptHandle=first["ReceiptHandle"], VisibilityTimeout=0)
    assert queue.counts() == (0, 1, 0)


@pytest.mark.parametrize("fifo", [False, True])
@pytest.mark.parametrize("batch", [False, True])
def test_a_late_handle(site: Site, fifo: bool, batch: bool) -> None:
    queue = site.queue(fifo=fifo)
    queue.send("x", "g")
    [late] = queue.expect(1, VisibilityTimeout=0)
    site.run(site.mq.queues.pause(queue.name, group="sqs"))
    assert queue.receive() == []  # a short poll ends the leases that are due
    if batch:
        changes = entries("ReceiptHandle", [late["ReceiptHandle"]], VisibilityTimeout=600)
        failed = queue.change_message_visibility_batch(Entries=changes).get("Failed")
        code = failed[0]["Code"].rpartition(".")[2] if failed else ""
    else:
        code = code_of(queue.change_message_visibility, ReceiptHandle=late["ReceiptHandle"], VisibilityTimeout=600)
    assert (code, queue.counts()) == (("MessageNotInflight", (1, 0, 0)) if fifo else ("", (0, 1, 0)))
    queue.delete(late)
    assert queue.counts() == (0, 0, 0)


@pytest.mark.parametrize("fifo", [False, True])
def test_a_delayed_message_keeps_its_id(site: Site, fifo: bool) -> None:
    queue, began = site.queue(fifo=fifo, DelaySeconds=1), time.time()
    sent = [queue.send(body, "group") for body in "ab"]
    got = queue.expect(1)
    assert time.time() - began >= 0.99
    queue.delete(*got)
    got += queue.expect(1)
    assert [one["MessageId"] for one in got] == [one["MessageId"] for one in sent]


def test_a_long_poll_whose_client_left_costs_no_receive(site: Site) -> None:
    queue, streams = site.queue(), site.running.gateway.streams
    form = urlencode({"Action": "ReceiveMessage", "QueueUrl": queue.url, "WaitTimeSeconds": 20})
    with socket.create_connection(("127.0.0.1", site.running.port)) as connection:
        connection.sendall(f"POST / HTTP/1.1\r\nhost: localhost\r\ncontent-length: {len(form)}\r\n\r\n{form}".encode())
        eventually_sync(lambda: len(streams))
    eventually_sync(lambda: not len(streams))
    queue.send("x")
    assert queue.expect(1)[0]["Attributes"]["ApproximateReceiveCount"] == "1"


def test_message_groups_of_a_standard_queue_are_fair_and_not_ordered(site: Site) -> None:
    queue = site.queue()
    for _ in range(3):
        queue.send_message_batch(Entries=entries("MessageBody", ["noisy"] * 10, MessageGroupId="noisy"))
    queue.send("quiet", "quiet")
    assert "quiet" in bodies(queue.expect(4))
    assert {one["Attributes"]["MessageGroupId"] for one in queue.expect(27)} == {"noisy"}


def test_messages_of_other_producers(site: Site) -> None:
    queue, headers = site.queue(), [("content-type", b"text/plain"), ("raw", b"\xff"), ("no name", b"x"), ("nil", None)]
    site.run(site.mq.publish(queue.name, "text", headers=headers))
    site.run(site.mq.publish(queue.name, b"\x00\xff"))
    text, binary = queue.expect(2)
    assert text["MessageAttributes"] == {
        "content-type": {"DataType": "String", "StringValue": "text/plain"},
        "raw": {"DataType": "Binary", "BinaryValue": b"\xff"},
    }
    assert (binary["Body"], binary["MessageAttributes"]["corgi-encoding"]["StringValue"]) == ("AP8=", "base64")


def test_the_sdk_and_the_console_see_a_queue(site: Site, http: httpx.Client) -> None:
    queue = site.queue()
    queue.send("job", MessageAttributes=TYPED)
    queue.delete(*queue.expect(1))
    eventually_sync(
        lambda: "label.sqs.CreatedTimestamp" in http.get("/topic/settings", params={"name": queue.name}).text
    )
    trace = site.run(site.mq.trace(queue.name, at=(0, 0), include_deleted=True))  # the cleanup may have run
    assert "done" in str(trace)


def test_a_poll_covers_all_partitions(site: Site) -> None:
    settings = {"queues": True, "cleanup": "settled", "cleanup_groups": "sqs"}
    site.run(site.mq.topics.create("wide.fifo", partitions=3, **settings))
    queue = Queue(site.sqs, "wide.fifo")
    assert queue.receive() == []
    for number in range(9):
        queue.send(str(number), str(number))
    first = queue.expect(1, ReceiveRequestAttemptId="a")
    assert all(queue.receive(ReceiveRequestAttemptId="a")[0]["Body"] == first[0]["Body"] for _ in range(5))
    queue.delete(*queue.expect(8, VisibilityTimeout=600))
    queue.change_message_visibility(ReceiptHandle=first[0]["ReceiptHandle"], VisibilityTimeout=1)
    assert bodies(queue.expect(1)) == bodies(first)


def test_a_message_group_is_received_in_order_by_one_consumer(site: Site) -> None:
    queue = site.queue(fifo=True, ContentBasedDeduplication="true")
    sent = queue.send_message_batch(Entries=entries("MessageBody", list("abcde"), MessageGroupId="g"))["Successful"]
    first = queue.receive(3, WaitTimeSeconds=20)
    assert bodies(first) == list("abc")
    assert [one["Attributes"]["SequenceNumber"] for one in first] == sorted(one["SequenceNumber"] for one in sent)[:3]
    assert first[0]["Attributes"]["MessageDeduplicationId"] == hashlib.sha256(b"a").hexdigest()
    queue.send("other", "h")
    assert bodies(queue.expect(1)) == ["other"]
    queue.change_message_visibility(ReceiptHandle=first[2]["ReceiptHandle"], VisibilityTimeout=0)
    assert queue.receive() == []
    queue.delete(*first[:2])
    [again] = queue.expect(1)
    queue.delete(again)
    assert bodies([again, *queue.expect(2)]) == list("cde")


@pytest.mark.parametrize(("scope", "expected"), [("queue", ["a"]), ("messageGroup", ["a", "c"])])
def test_deduplication(site: Site, other: Any, scope: str, expected: list[str]) -> None:
    queue, id_ = site.queue(fifo=True, DeduplicationScope=scope), "~" * 128
    first = queue.send("a", "g", MessageDeduplicationId=id_)
    again = Queue(other, queue.url).send("b", "g", MessageDeduplicationId=id_)
    queue.send("c", "h", MessageDeduplicationId=id_)
    assert (again["MessageId"], again["SequenceNumber"]) == (first["MessageId"], first["SequenceNumber"])
    got = queue.expect(len(expected))
    assert (bodies(got), queue.counts()[0]) == (expected, 0)
    assert (got[0]["MessageId"], got[0]["Attributes"]["MessageDeduplicationId"]) == (first["MessageId"], id_)


@pytest.mark.parametrize(("stored", "shown"), [("order 17", "order 17"), (f"{'0f' * 16} order-17", "order-17")])
def test_only_a_scope_is_removed_from_a_deduplication_id(stored: str, shown: str) -> None:
    assert without_scope(stored) == shown


def test_a_failed_send_fails_the_rest_of_its_group(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    queue, publish = site.queue(fifo=True, ContentBasedDeduplication="true"), sending._publish

    async def failing(mq: Any, message: Any, now_ms: int) -> Any:
        return CorgiError("timeout") if message.value == b"b" else await publish(mq, message, now_ms)

    monkeypatch.setattr(sending, "_publish", failing)
    batch = entries("MessageBody", list("abcd"), MessageGroupId="g")
    batch[3]["MessageGroupId"] = "h"
    failed = queue.send_message_batch(Entries=batch)["Failed"]
    assert [(one["Id"], one["SenderFault"]) for one in failed] == [("1", False), ("2", False)]
    assert code_of(queue.send_message_batch, Entries=batch[1:3]) == "ServiceUnavailable"
    assert sorted(bodies(queue.expect(2))) == ["a", "d"]


def test_invalid_fifo_messages(refusing: dict[bool, Queue]) -> None:
    send = refusing[True].send_message
    assert code_of(send, MessageBody="x", MessageDeduplicationId="a") == "MissingParameter"
    assert code_of(send, MessageBody="x", MessageGroupId="g") == "InvalidParameterValue"
    members = {"MessageBody": "x", "MessageGroupId": "g", "MessageDeduplicationId": "a", "DelaySeconds": 1}
    assert code_of(send, **members) == "InvalidParameterValue"


def test_a_receive_can_be_repeated_through_another_gateway(site: Site, other: Any) -> None:
    queue = site.queue(fifo=True)
    for body in "ab":
        queue.send(body, "g")
    first = queue.receive(ReceiveRequestAttemptId="try", WaitTimeSeconds=20)
    again = Queue(other, queue.url).receive(ReceiveRequestAttemptId="try")
    assert [one["ReceiptHandle"] for one in again] == [one["ReceiptHandle"] for one in first] != []
    assert queue.receive(ReceiveRequestAttemptId="another") == []
