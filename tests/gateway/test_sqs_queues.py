"""Managing queues through the SQS API, with the AWS SDK for Python."""

import uuid
from typing import Any

import httpx
import pytest
from sqs_api_support import (
    other_fixture,  # noqa: F401 - a fixture
    refusing_fixture,  # noqa: F401 - a fixture
    site_fixture,  # noqa: F401 - a fixture
)
from sqs_support import Queue, Site, code_of, redrive_to

from corgi.gateway.sqs.endpoint import ACTIONS
from waiting import eventually_sync

pytestmark = pytest.mark.long


def test_every_action_of_the_service_model_is_served(site: Site) -> None:
    assert sorted(ACTIONS) == sorted(site.sqs.meta.service_model.operation_names)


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
