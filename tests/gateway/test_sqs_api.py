"""The SQS API against one node, with the AWS SDK for Python."""

import asyncio
import base64
import hashlib
import json
import socket
import threading
import time
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlencode
from xml.etree import ElementTree

import httpx
import pytest
from sqs_support import Queue, Site, bodies, code_of, redrive_to, threaded_site

from corgi import CorgiError, Verdict
from corgi.auth.tokens import token_text
from corgi.broker.queues import management
from corgi.cli.main import main
from corgi.gateway.limits import BODY_BYTES_MAX
from corgi.gateway.sqs import moves, sending
from corgi.gateway.sqs.endpoint import ACTIONS
from corgi.gateway.sqs.keys import GatewayKey, add_key
from corgi.gateway.sqs.records import without_scope
from waiting import PATIENCE_S, eventually_sync

pytestmark = pytest.mark.long

MARKUP = "a\r\n\t<b>&amp;]]></Body><!--\"' é\U0001f415 "
TRACE = "Root=1-00000001-000000000000000000000002;Sampled=1"
TYPED = {
    "text": {"DataType": "String", "StringValue": MARKUP},
    "trace.id": {"DataType": "Number.int", "StringValue": "-12.5e3"},
    "trace.raw": {"DataType": "Binary.gif", "BinaryValue": b"\x00\xff"},
    "readable": {"DataType": "Binary", "BinaryValue": b"abc"},
}


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    with threaded_site() as running:
        yield running


@pytest.fixture(scope="module")
def other(site: Site) -> Any:
    """A client of a second gateway."""
    return site.client(site.gateway().url)


@pytest.fixture(scope="module")
def http(site: Site) -> Iterator[httpx.Client]:
    with httpx.Client(base_url=site.url, timeout=PATIENCE_S, trust_env=False, verify=False) as client:
        yield client


@pytest.fixture(scope="module")
def refusing(site: Site) -> dict[bool, Queue]:
    """A standard and a FIFO queue, for requests that must store nothing."""
    return {fifo: site.queue(fifo=fifo, MaximumMessageSize=2048) for fifo in (False, True)}


def entries(member: str, values: list[Any], **more: Any) -> list[dict[str, Any]]:
    return [{"Id": str(number), member: value, **more} for number, value in enumerate(values)]


def failures(response: dict[str, Any]) -> dict[str, str]:
    assert all(failed["SenderFault"] for failed in response["Failed"])
    return {failed["Id"]: failed["Code"] for failed in response["Failed"]}


def test_every_action_of_the_service_model_is_served(site: Site) -> None:
    assert sorted(ACTIONS) == sorted(site.sqs.meta.service_model.operation_names)


# -- queues -----------------------------------------------------------------------------------------------------------


def test_queue_life_cycle(site: Site, other: Any) -> None:
    queue = site.queue(VisibilityTimeout=5)
    assert queue.url == f"{site.url}/000000000000/{queue.name}"
    assert other.get_queue_url(QueueName=queue.name)["QueueUrl"].endswith(queue.name)
    assert code_of(other.create_queue, QueueName=queue.name, Attributes={"VisibilityTimeout": "5"}) == ""
    with pytest.raises(other.exceptions.QueueNameExists, match="QueueAlreadyExists"):
        other.create_queue(QueueName=queue.name, Attributes={"VisibilityTimeout": "6"})
    queue.send("old")
    [old] = queue.expect(1)
    queue.delete_queue()
    for call in (queue.delete_queue, queue.attributes, lambda: queue.send("x"), queue.receive):
        with pytest.raises(site.sqs.exceptions.QueueDoesNotExist, match="NonExistentQueue"):
            call()
    site.sqs.create_queue(QueueName=queue.name)
    assert queue.receive() == []
    assert code_of(queue.delete_message, ReceiptHandle=old["ReceiptHandle"]) == "ReceiptHandleIsInvalid"


def test_default_attributes(site: Site) -> None:
    queue = site.queue(fifo=True)
    found = queue.attributes()
    assert found.pop("CreatedTimestamp") == found.pop("LastModifiedTimestamp") > "1700000000"
    assert found == {
        "ApproximateNumberOfMessages": "0", "ApproximateNumberOfMessagesNotVisible": "0",
        "ApproximateNumberOfMessagesDelayed": "0", "DelaySeconds": "0", "MaximumMessageSize": "1048576",
        "MessageRetentionPeriod": "345600", "ReceiveMessageWaitTimeSeconds": "0", "VisibilityTimeout": "30",
        "QueueArn": queue.arn, "SqsManagedSseEnabled": "false", "FifoQueue": "true",
        "ContentBasedDeduplication": "false", "DeduplicationScope": "queue", "FifoThroughputLimit": "perQueue",
    }  # fmt: skip
    assert queue.attributes("QueueArn", "Policy") == {"QueueArn": queue.arn}
    assert code_of(queue.get_queue_attributes, AttributeNames=["Colour"]) == "InvalidAttributeName"


def test_attributes_and_tags_reach_other_gateways(site: Site, other: Any) -> None:
    queue = site.queue()
    elsewhere, changes = Queue(other, queue.url), {"MessageRetentionPeriod": "60", "MaximumMessageSize": "1024"}
    elsewhere.send("x" * 2000)
    queue.set_queue_attributes(Attributes=changes)
    eventually_sync(lambda: code_of(elsewhere.send_message, MessageBody="x" * 2000) == "InvalidParameterValue")
    assert elsewhere.attributes(*changes) == changes
    assert site.run(site.mq.topics.describe(queue.name)).config["retention_ms"] == "60000"
    queue.tag_queue(Tags={"team": "a", "cost centre": "é"})
    elsewhere.tag_queue(Tags={"team": ""})
    assert queue.list_queue_tags()["Tags"] == {"team": "", "cost centre": "é"}
    elsewhere.untag_queue(TagKeys=["team", "cost centre", "absent"])
    assert "Tags" not in queue.list_queue_tags()


def test_a_queue_has_at_most_fifty_tags(site: Site) -> None:
    tags, name = {f"{number:0128}": "v" * 256 for number in range(50)}, uuid.uuid4().hex
    attributes = {"DelaySeconds": "1", "VisibilityTimeout": "1", "MaximumMessageSize": "1024"}
    attributes |= {"ReceiveMessageWaitTimeSeconds": "1", "RedrivePolicy": redrive_to(site.queue())}
    attributes |= {"RedriveAllowPolicy": '{"redrivePermission": "denyAll"}'}
    queue = Queue(site.sqs, site.sqs.create_queue(QueueName=name, Attributes=attributes, tags=tags)["QueueUrl"])
    assert code_of(queue.tag_queue, Tags={"more": "x"}) == "InvalidParameterValue"
    assert queue.list_queue_tags()["Tags"] == tags


def test_lists_have_pages_and_omit_other_topics(site: Site) -> None:
    urls = [site.sqs.create_queue(QueueName=f"listed-{number}")["QueueUrl"] for number in range(3)]
    site.run(site.mq.topics.create("listed-topic", queues=True))
    pages = site.sqs.get_paginator("list_queues").paginate(QueueNamePrefix="listed-", PaginationConfig={"PageSize": 2})
    assert [page["QueueUrls"] for page in pages] == [urls[:2], urls[2:]]
    assert "QueueUrls" not in site.sqs.list_queues(QueueNamePrefix="none")
    assert code_of(site.sqs.create_queue, QueueName="listed-topic") == "QueueAlreadyExists"
    assert code_of(site.sqs.delete_queue, QueueUrl="listed-topic") == "NonExistentQueue"


@pytest.mark.parametrize(
    ("name", "attributes", "code"),
    [
        ("a.b", {}, "InvalidParameterValue"),
        ("a" * 81, {}, "InvalidParameterValue"),
        ("a\n", {}, "InvalidParameterValue"),
        ("a.fifo", {}, "InvalidParameterValue"),
        ("a", {"FifoQueue": "true"}, "InvalidParameterValue"),
        ("a", {"ContentBasedDeduplication": "true"}, "InvalidAttributeName"),
        ("a", {"QueueArn": "x"}, "InvalidAttributeName"),
        ("a", {"DelaySeconds": "901"}, "InvalidAttributeValue"),
        ("a", {"VisibilityTimeout": "1.5"}, "InvalidAttributeValue"),
        ("a", {"MessageRetentionPeriod": "59"}, "InvalidAttributeValue"),
        ("a.fifo", {"FifoQueue": "true", "FifoThroughputLimit": "perMessageGroupId"}, "InvalidAttributeValue"),
        ("a", {"Policy": "{}"}, "UnsupportedOperation"),
        ("a", {"KmsMasterKeyId": "alias/aws/sqs"}, "UnsupportedOperation"),
        ("a", {"SqsManagedSseEnabled": "true"}, "UnsupportedOperation"),
        ("a", {"RedrivePolicy": "[" * 5000}, "InvalidParameterValue"),
        ("a", {"RedrivePolicy": '{"deadLetterTargetArn": "arn:aws:sqs:r:0:absent"}'}, "InvalidParameterValue"),
        ("a", {"RedriveAllowPolicy": '{"redrivePermission": "byQueue"}'}, "InvalidParameterValue"),
    ],
    ids=lambda value: str(value)[:40],
)
def test_invalid_queues_are_not_created(site: Site, name: str, attributes: dict[str, str], code: str) -> None:
    assert code_of(site.sqs.create_queue, QueueName=name, Attributes=attributes) == code
    assert code_of(site.sqs.get_queue_url, QueueName=name) == "NonExistentQueue"


def test_managed_encryption_needs_declared_disks(site: Site) -> None:
    name = "SqsManagedSseEnabled"
    declared = site.client(site.gateway(encrypted_disks=True).url)
    queue = Queue.create(declared, SqsManagedSseEnabled="true")
    assert code_of(declared.create_queue, QueueName=queue.name, Attributes={name: "true"}) == ""
    assert queue.attributes(name) == Queue.create(declared).attributes(name) == {name: "true"}
    assert Queue(site.sqs, queue.url).attributes(name) == {name: "false"}
    queue.set_queue_attributes(Attributes={name: "false"})
    assert queue.attributes(name) == {name: "false"}
    assert code_of(queue.set_queue_attributes, Attributes={name: "yes"}) == "InvalidAttributeValue"
    assert code_of(queue.set_queue_attributes, Attributes={"KmsMasterKeyId": "alias/a"}) == "UnsupportedOperation"


def test_permissions_are_refused(refusing: dict[bool, Queue]) -> None:
    queue = refusing[False]
    assert code_of(queue.add_permission, Label="a", AWSAccountIds=["1"], Actions=["*"]) == "UnsupportedOperation"
    assert code_of(queue.remove_permission, Label="a") == "UnsupportedOperation"


def test_urls_behind_a_proxy_and_under_a_path(site: Site, refusing: dict[bool, Queue]) -> None:
    running = site.gateway(root_path="/mq", behind_proxy=True, allow_anonymous=True, allowed_hosts=("mq.example",))
    sqs, name = site.client(running.url, region="eu-west-1"), refusing[False].name
    url = sqs.get_queue_url(QueueName=name)["QueueUrl"]
    assert url == f"https://127.0.0.1:{running.port}/mq/000000000000/{name}"
    assert Queue(sqs, url).attributes()["QueueArn"] == f"arn:aws:sqs:eu-west-1:000000000000:{name}"
    form = {"Action": "GetQueueUrl", "QueueName": name}
    answer = httpx.post(running.url, data=form, headers={"host": "mq.example"}, trust_env=False, verify=False)
    assert f">https://mq.example/mq/000000000000/{name}<" in answer.text


def test_purge_removes_visible_invisible_and_delayed_messages(site: Site) -> None:
    queue = site.queue()
    for delay in (0, 0, 900):
        queue.send("old", DelaySeconds=delay)
    [held] = queue.expect(1)
    assert queue.counts() == (1, 1, 1)
    queue.purge_queue()
    assert queue.counts() == (0, 0, 0)
    queue.send("new")
    queue.delete(held)
    [new] = queue.expect(1)
    queue.delete(new)
    assert (new["Body"], queue.counts()) == ("new", (0, 0, 0))


@pytest.mark.parametrize("groups", ["sqs,billing", '["sqs","billing"]'])
def test_purge_keeps_the_delayed_messages_of_other_consumer_groups(site: Site, groups: str) -> None:
    queue = site.queue()
    site.run(site.mq.topics.alter(queue.name, cleanup_groups=groups))
    queue.send("due")
    queue.send("delayed", DelaySeconds=900)
    queue.purge_queue()
    assert queue.counts() == (0, 0, 1)


# -- messages ---------------------------------------------------------------------------------------------------------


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


# -- FIFO queues ------------------------------------------------------------------------------------------------------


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


# -- dead letters -----------------------------------------------------------------------------------------------------


def dead_lettered(site: Site, count: int, *, fifo: bool = False) -> tuple[Queue, Queue, list[dict[str, Any]]]:
    """Return a queue, its dead-letter queue, and the results of sending the messages that are now in there."""
    dead = site.queue(fifo=fifo)
    queue = site.queue(fifo=fifo, RedrivePolicy=redrive_to(dead))
    sent = [queue.send(str(number), "g" if fifo else None, MessageAttributes=TYPED) for number in range(count)]
    exhaust(queue, dead, count)
    return queue, dead, sent


def exhaust(queue: Queue, dead: Queue, count: int) -> None:
    """Receive from a queue until its dead-letter queue has this many messages."""
    eventually_sync(lambda: not queue.receive(VisibilityTimeout=0) and dead.counts()[0] == count)


def task_of(site: Site, dead: Queue, status: str) -> dict[str, Any]:
    def newest() -> dict[str, Any]:
        return site.sqs.list_message_move_tasks(SourceArn=dead.arn)["Results"][0]

    eventually_sync(lambda: newest()["Status"] == status)
    return newest()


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


# -- the query protocol and malformed requests ------------------------------------------------------------------------


def query(http: httpx.Client, path: str, action: str, form: dict[str, Any]) -> ElementTree.Element:
    """Return the response's root element, without namespaces."""
    response = http.post(path, data={"Action": action, "Version": "2012-11-05", **form})
    assert response.headers["content-type"] == "text/xml"
    root = ElementTree.fromstring(response.content)
    for element in root.iter():
        element.tag = element.tag.removeprefix("{http://queue.amazonaws.com/doc/2012-11-05/}")
    assert root.tag == (f"{action}Response" if response.status_code == 200 else "ErrorResponse")
    return root


def test_the_query_protocol(http: httpx.Client) -> None:
    form = {"Attribute.1.Name": "VisibilityTimeout", "Attribute.1.Value": "600", "Tag.Key": "k", "Tag.Value": "<v>"}
    url = query(http, "/", "CreateQueue", {"QueueName": "by-query", **form}).findtext("CreateQueueResult/QueueUrl")
    assert query(http, url, "ListQueueTags", {}).findtext("*/Tag/Value") == "<v>"
    found = query(http, url, "GetQueueAttributes", {"AttributeName.1": "VisibilityTimeout"})
    assert [one.text for one in found.find("*/Attribute")] == ["VisibilityTimeout", "600"]
    assert query(http, "/", "ListQueues", {"QueueNamePrefix": "by-q"}).findtext("ListQueuesResult/QueueUrl") == url
    members = {
        "2.Id": "bad", "2.MessageBody": "\x00", "1.Id": "good", "1.MessageBody": MARKUP,
        "1.MessageAttribute.1.Name": "a.b", "1.MessageAttribute.1.Value.DataType": "Binary",
        "1.MessageAttribute.1.Value.BinaryValue": "AP8=", "1.MessageAttribute.2.Name": "c",
        "1.MessageAttribute.2.Value.DataType": "String", "1.MessageAttribute.2.Value.StringValue": MARKUP,
    }  # fmt: skip
    form = {f"SendMessageBatchRequestEntry.{name}": value for name, value in members.items()}
    sent = query(http, "/", "SendMessageBatch", {"QueueUrl": url, **form})
    assert sent.findtext("*/SendMessageBatchResultEntry/Id") == "good"
    assert [one.text for one in sent.find("*/BatchResultErrorEntry")][:3] == ["bad", "true", "InvalidMessageContents"]
    form = {"MessageAttributeName.1": "All", "AttributeName.1": "All", "WaitTimeSeconds": 20}
    got = query(http, url, "ReceiveMessage", form).find("ReceiveMessageResult/Message")
    assert got.findtext("Body") == got.findtext("MessageAttribute/Value/StringValue") == MARKUP
    assert base64.b64decode(got.findtext("MessageAttribute/Value/BinaryValue")) == b"\x00\xff"
    assert "SentTimestamp" in [name.text for name in got.findall("Attribute/Name")]
    deleted = query(http, url, "DeleteMessage", {"ReceiptHandle": got.findtext("ReceiptHandle")})
    assert [one.tag for one in deleted] == ["ResponseMetadata"]


@pytest.mark.parametrize(
    ("form", "code"),
    [
        ("", "MissingAction"),
        ("Action=%3Cb%3E%00", "InvalidAction"),
        ("Action=CreateQueue", "MissingParameter"),
        ("Action=PurgeQueue", "MissingParameter"),
        ("Action=ListQueues&MaxResults=many", "InvalidParameterValue"),
        ("Action=ListQueues&QueueNamePrefix" + ".a" * 100_000 + "=1", "InvalidParameterValue"),
        ("Action=ListQueues&a=1&a.b=2", "MalformedQueryString"),
        ("Action=ListQueues&a=%ff", "MalformedQueryString"),
        ("Action=TagQueue&Tag.1.Value=x", "MalformedQueryString"),
        ("a=1&" * 100_000, "MalformedQueryString"),
        ("Action=DeleteQueue&QueueUrl=__meta", "AWS.SimpleQueueService.NonExistentQueue"),
        ("a" * (BODY_BYTES_MAX + 1), "InvalidParameterValue"),
    ],
    ids=lambda value: value[:40],
)
def test_malformed_forms(http: httpx.Client, form: str, code: str) -> None:
    response = http.post("/", content=form)
    assert 400 <= response.status_code < 500
    assert ElementTree.fromstring(response.content).findtext("{*}Error/{*}Code") == code


@pytest.mark.parametrize(
    ("action", "body", "code"),
    [
        ("Nothing", "{}", "InvalidAction"),
        ("CreateQueue", "{}", "MissingParameter"),
        ("CreateQueue", '{"QueueName": 1}', "SerializationException"),
        ("ListQueues", "{", "SerializationException"),
        ("ListQueues", '{"a":' + "[" * 500_000, "SerializationException"),
        ("ListQueues", '{"MaxResults": 1' + "0" * 30 + "}", "InvalidParameterValue"),
        ("ListQueues", '{"NextToken": "x"}', "InvalidParameterValue"),
        ("SendMessage", " " * (BODY_BYTES_MAX + 1), "InvalidParameterValue"),
    ],
    ids=lambda value: value[:30],
)
def test_malformed_json(http: httpx.Client, action: str, body: str, code: str) -> None:
    response = http.post("/", content=body, headers={"x-amz-target": f"AmazonSQS.{action}"})
    assert (response.status_code, response.headers["x-amzn-query-error"]) == (400, f"{code};Sender")
    assert response.json()["__type"].startswith("com.amazonaws.sqs#")


def test_other_sites_and_links_change_nothing(site: Site, http: httpx.Client) -> None:
    queue, signed = site.queue(), {"authorization": "AWS4-HMAC-SHA256 Credential=corgi"}
    form = {"Action": "DeleteQueue", "QueueUrl": queue.url}
    assert http.post("/", data=form, headers={"origin": "https://other.example"}).status_code == 403
    assert http.post("/", data=form, headers={"host": "other.example"}).status_code == 403
    assert http.get("/", params=form, headers={"sec-fetch-site": "cross-site", **signed}).status_code == 403
    link = form | {"X-Amz-Credential": "corgi", "X-Amz-Signature": "00"}
    for parameters, headers in [
        (form, {}),
        (form, {"authorization": "Basic cHJveHk6cHJveHk="}),
        (link, {"sec-fetch-site": "none"}),
        (link, {"user-agent": "Mozilla/5.0"}),
        (link | {"X-Amz-Security-Token": "made-up"}, {"user-agent": "Mozilla/5.0"}),
    ]:
        refused = http.get("/", params=parameters, headers=headers)
        assert (refused.status_code, "<Code>MissingAuthenticationToken<" in refused.text) == (403, True)
    assert queue.counts() == (0, 0, 0)
    assert http.get("/", params=form, headers=signed).status_code == 200
    assert code_of(queue.purge_queue) == "NonExistentQueue"


def test_a_program_sends_by_get(site: Site, http: httpx.Client) -> None:
    queue, signature = site.queue(), {"X-Amz-Credential": "a/20260101/r/sqs/aws4_request", "X-Amz-Signature": "00"}
    form = {"Action": "SendMessage", "QueueUrl": queue.url, "MessageBody": MARKUP}
    assert http.get("/", params=form | signature).status_code == 200
    assert bodies(queue.expect(1)) == [MARKUP]


@pytest.mark.parametrize("path", ["/", "/topics", "/queue", "/queue/jobs", "/livez", "/static/console.css", "/0/jobs"])
@pytest.mark.parametrize("method", ["GET", "HEAD", "POST", "PUT", "OPTIONS"])
def test_no_other_route_answers_an_sqs_request(http: httpx.Client, method: str, path: str) -> None:
    for marks in [
        {"params": {"Version": "2012-11-05", "Action": "SendMessage"}},
        {"params": {"X-Amz-Credential": "a"}},
        {"params": {"AWSAccessKeyId": "a"}},
        {"headers": {"authorization": "AWS4-HMAC-SHA256 Credential=a"}},
        {"headers": {"x-amz-target": "AmazonSQS.SendMessage"}},
    ]:
        response = http.request(method, path, **marks)
        assert (response.status_code in (400, 403), "x-amzn-requestid" in response.headers) == (True, True), marks


def test_other_requests_keep_their_routes(http: httpx.Client) -> None:
    for path in ("/", "/topics?name=Action=a", "/?lastAction=a", "/v1/topics?Action=a"):
        response = http.get(path, headers={"x-amzn-trace-id": TRACE})
        assert (response.status_code, "x-amzn-requestid" in response.headers) == (200, False), path


def test_a_cluster_without_users_accepts_any_credentials(site: Site, tmp_path: Path) -> None:
    add_key(tmp_path / "gateway.keys")
    foreign = GatewayKey(bytes(32)).issue(token_text(bytes(32)))
    for url in (site.url, site.gateway(key_file=tmp_path / "gateway.keys").url):
        for login in ({}, {"key": foreign}, {"token": "FwoGZXIvYXdz" * 200}):
            assert code_of(site.client(url, **login).list_queues) == ""


def test_an_invalid_token_or_a_gateway_can_refuse_a_login(site: Site) -> None:
    for running, token in [(site.running, "corgi_unknown"), (site.gateway(behind_proxy=True), None)]:
        assert code_of(site.client(running.url, token=token).list_queues) == "InvalidClientTokenId"


def test_an_unreachable_cluster_is_a_retryable_error(site: Site) -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        running = site.gateway(servers=f"127.0.0.1:{unused.getsockname()[1]}", timeout_s=0.1)
        assert code_of(site.client(running.url).list_queues) == "ServiceUnavailable"
