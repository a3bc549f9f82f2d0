"""Seeded random calls get the same answers from Corgi and from ElasticMQ, except where AWS documents another."""

import contextlib
import random
from collections.abc import Iterator
from typing import Any

import pytest
from benchmarks.sqs import elasticmq
from botocore.exceptions import ClientError
from sqs_support import sqs_client, threaded_site

pytestmark = pytest.mark.long

STEPS = 300
BODIES = ["a", "b", "<é>&\n", "x" * 300, "\x00"]
ATTRIBUTES = {
    "text": {"DataType": "String", "StringValue": "é"},
    "n.count": {"DataType": "Number.int", "StringValue": "12"},
    "n.raw": {"DataType": "Binary", "BinaryValue": b"\x00\xff"},
}
SYSTEM = ["MessageGroupId", "MessageDeduplicationId"]
COUNTS = ["ApproximateNumberOfMessages", "ApproximateNumberOfMessagesNotVisible"]
OPAQUE = ("ResponseMetadata", "MessageId", "ReceiptHandle", "SequenceNumber", "Message")
# Corgi's answer and ElasticMQ's, where the service model decides for Corgi.
SETTLED = [
    ("InvalidMessageContents", "InvalidAttributeValue"),  # the documentation of MessageBody names this error
    ("InvalidParameterValueException", "InvalidAttributeValue"),  # ReceiveMessage does not have the latter
    ("EmptyBatchRequest", {}),  # all batch actions list this error
]


class Server:
    """One side of the comparison. Messages are identified by their content, because IDs and handles differ."""

    def __init__(self, sqs: Any) -> None:
        self.sqs = sqs
        self.base = sqs.create_queue(QueueName="base")["QueueUrl"].removesuffix("base")
        self.handles: dict[str, list[tuple[str, str]]] = {}  # by queue: the content and handle of messages in flight

    def call(self, action: str, name: str, members: dict[str, Any]) -> Any:
        try:
            return self._comparable(self._call(action, name, members))
        except ClientError as error:
            return error.response["Error"].get("QueryErrorCode") or error.response["Error"]["Code"]

    def _call(self, action: str, name: str, members: dict[str, Any]) -> Any:
        if action in ("create_queue", "get_queue_url"):
            return getattr(self.sqs, action)(QueueName=name, **members)
        if action == "list_queues":
            return sorted(self.sqs.list_queues(QueueNamePrefix=name[:-1]).get("QueueUrls", []))
        url, held = self.base + name, self.handles.setdefault(name, [])
        if action == "receive_message":  # which messages one receive returns is not specified, so take all
            found: list[Any] = []
            while some := self.sqs.receive_message(QueueUrl=url, **members).get("Messages"):
                found += some
                if name.endswith(".fifo"):
                    for message in some:
                        self.sqs.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])
                else:
                    held += [(message["Body"], message["ReceiptHandle"]) for message in some]
            held.sort(key=lambda pair: pair[0])
            fifo = name.endswith(".fifo")
            return sorted(found, key=lambda one: one["Attributes"]["MessageGroupId"] if fifo else one["Body"])
        if action in ("delete_message", "change_message_visibility"):
            members = members | {"ReceiptHandle": held.pop()[1] if held else "wrong"}
        elif action == "delete_message_batch":
            handles = [held.pop()[1] for _ in held[:3]] + ["wrong"]
            members = {"Entries": [{"Id": str(at), "ReceiptHandle": one} for at, one in enumerate(handles)]}
        elif action in ("purge_queue", "delete_queue"):
            held.clear()
        return getattr(self.sqs, action)(QueueUrl=url, **members)

    def _comparable(self, value: Any) -> Any:
        if isinstance(value, dict):
            return {name: self._comparable(one) for name, one in value.items() if one and name not in OPAQUE}
        if isinstance(value, list):
            return list(map(self._comparable, value))
        return value.removeprefix(self.base) if isinstance(value, str) else value


def message(chance: random.Random, fifo: bool, serial: str, repeated: str) -> dict[str, Any]:
    members: dict[str, Any] = {"MessageBody": chance.choice(BODIES) + serial}
    if names := chance.sample(list(ATTRIBUTES), chance.randrange(4)):
        members["MessageAttributes"] = {name: ATTRIBUTES[name] for name in names}
    if fifo:
        members |= {
            "MessageGroupId": chance.choice("gh"),
            "MessageDeduplicationId": chance.choice([serial, serial, repeated]),
        }
    return members


def calls(chance: random.Random, prefix: str) -> Iterator[tuple[str, str, dict[str, Any]]]:
    repeated = "again"
    for step in range(STEPS):
        name = prefix + chance.choice(["a", "b", "c.fifo"])
        fifo = name.endswith(".fifo")
        size = chance.choice([0, 1, 3, 10, 11])
        batch = [{"Id": str(at), **message(chance, fifo, f"{step}-{at}", repeated)} for at in range(size)]
        if fifo:  # AWS refuses a FIFO batch with an invalid entry, and ElasticMQ only the entry
            batch = [entry for entry in batch if "\x00" not in entry["MessageBody"]]
        receive = {"MaxNumberOfMessages": chance.choice([1, 10, 10, 11]), "VisibilityTimeout": 600}
        receive |= {"MessageAttributeNames": ["All"], "AttributeNames": SYSTEM if fifo else ["ApproximateReceiveCount"]}
        options = [
            (4, "create_queue", {"Attributes": {"FifoQueue": "true"} if fifo else {}}),
            (1, "delete_queue", {}),
            (1, "purge_queue", {}),
            (1, "get_queue_url", {}),
            (1, "list_queues", {}),
            (3, "get_queue_attributes", {"AttributeNames": [*COUNTS, "VisibilityTimeout", "DelaySeconds"]}),
            (1, "set_queue_attributes", {"Attributes": {"VisibilityTimeout": str(chance.randrange(600, 700))}}),
            (1, "tag_queue", {"Tags": {chance.choice("xy"): str(step)}}),
            (1, "untag_queue", {"TagKeys": [chance.choice("xy")]}),
            (1, "list_queue_tags", {}),
            (8, "send_message", message(chance, fifo, str(step), repeated)),
            (4, "send_message_batch", {"Entries": batch}),
            (5, "receive_message", receive),
            (3, "delete_message", {}),
            (2, "delete_message_batch", {}),
            (3, "change_message_visibility", {"VisibilityTimeout": chance.choice([0, 600])}),
        ]
        [(_, action, members)] = chance.choices(options, [weight for weight, _, _ in options])
        yield action, name, members
        if action == "purge_queue":  # only ElasticMQ forgets deduplication IDs; AWS keeps those of deleted messages
            repeated = f"again{step}"


def agree(ours: Any, theirs: Any) -> bool:
    if isinstance(ours, dict) and isinstance(theirs, dict) and ours.keys() == theirs.keys():
        return all(agree(value, theirs[name]) for name, value in ours.items())
    if isinstance(ours, list) and isinstance(theirs, list) and len(ours) == len(theirs):
        return all(map(agree, ours, theirs, strict=False))
    return ours == theirs or (ours, theirs) in SETTLED


@pytest.mark.campaign
@pytest.mark.integration("elasticmq")
def test_sqs_agrees_with_elasticmq(tmp_path) -> None:
    with (
        threaded_site() as site,
        elasticmq(tmp_path) as port,
        contextlib.closing(sqs_client(f"http://127.0.0.1:{port}")) as peer,
    ):
        ours, theirs, differences = Server(site.sqs), Server(peer), []
        for seed in range(3):
            for action, name, members in calls(random.Random(seed), f"seed{seed}-"):
                answers = ours.call(action, name, members), theirs.call(action, name, members)
                if not agree(*answers):
                    differences.append((action, name, *answers))
    assert differences == []
