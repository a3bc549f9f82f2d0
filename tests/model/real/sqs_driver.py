"""The SQS API, in its JSON protocol. The topic is a FIFO queue, and the main consumer group is that of SQS."""

import re
from dataclasses import replace
from math import ceil
from types import SimpleNamespace
from typing import NamedTuple

import corgi
from model.jobs.consuming import Settle
from model.jobs.records import MAIN
from model.real.http_driver import GatewaySite
from model.real.process_site import LeaseOverlay, Overlay
from model.states import Mismatch
from model.steps import Together

WAIT_S_MAX = 20
FIRST_SEQUENCE_NUMBER = 10**19


class SqsSite(GatewaySite):
    name = "sqs"
    missing_features = GatewaySite.missing_features | {"keyless", "priorities"}

    def __init__(self, program):
        super().__init__(replace(program, features=program.features | {"cleanup"}, partitions=1))  # as in CreateQueue

    def supports(self, step):
        if isinstance(step, Together) and any(map(_is_retry, step.parts())):
            return False  # it only shortens the lease, which ends after the call
        return super().supports(step)

    async def connect(self):
        return _Client(self, await super().connect())

    async def call(self, action, queue, **members):
        headers = {"content-type": "application/x-amz-json-1.0", "x-amz-target": f"AmazonSQS.{action}"}
        response = await self.http.post("/", json={"QueueUrl": queue, **members}, headers=headers)
        if response.is_success:
            return response.json() if response.content else None
        if "MessageNotInflight" in response.text:
            raise corgi.CorgiError("not-delivered", response.text)
        if code := re.search(r"\[([a-z-]+)\]", response.text):
            raise corgi.CorgiError(code[1], response.text)
        raise Mismatch(f"{action} fails", response.text)


class _Handle(NamedTuple):
    text: str
    is_last_attempt: bool


class _Client(Overlay):
    def __init__(self, site, sdk):
        super().__init__(site, sdk)
        self.leases = _Leases(site, sdk.leases)

    async def publish(self, topic, value, **options):
        if options.keys() - {"key", "headers", "priority"} or not isinstance(options.get("headers"), dict):
            return await self.sdk.publish(topic, value, **options)
        attributes = {name: {"DataType": "String", "StringValue": text} for name, text in options["headers"].items()}
        members = {"MessageGroupId": options["key"], "MessageDeduplicationId": value, "MessageAttributes": attributes}
        await self.site.call("SendMessage", topic, MessageBody=value, **members)
        self.site.traffic["published"] += 1
        return SimpleNamespace(duplicate=False)


class _Leases(LeaseOverlay):
    async def receive(self, topic, *, group, limit, wait, lease, attempts):
        """Receive one message, because a larger response could have several of one key."""
        if group != MAIN:
            return await self.sdk.receive(topic, group=group, limit=limit, wait=wait, lease=lease, attempts=attempts)
        members = {"VisibilityTimeout": int(lease), "WaitTimeSeconds": min(int(wait), WAIT_S_MAX)}
        for _ in range(ceil(wait / WAIT_S_MAX)):
            if response := await self.site.call("ReceiveMessage", topic, AttributeNames=["All"], **members):
                self.site.traffic["delivered"] += 1
                return [_leased(topic, one, attempts) for one in response["Messages"]]
        return []

    async def give(self, topic, verdict):
        handle = verdict.receipt
        if not isinstance(handle, _Handle):
            await self._give_with_sdk(topic, verdict)
        elif verdict.action == "ack":
            await self.site.call("DeleteMessage", topic, ReceiptHandle=handle.text)
            self.site.traffic["settled"] += 1
        elif verdict.action == "extend":
            await self._change_visibility(topic, handle, verdict.after)
        elif verdict.action == "reject" or handle.is_last_attempt:  # the queue has no RedrivePolicy
            await self._give_with_sdk(topic, corgi.Verdict(handle.text, "reject"))
        elif verdict.after or not await self._make_visible(topic, handle):
            await self._give_with_sdk(topic, verdict._replace(receipt=handle.text))

    async def _make_visible(self, topic, handle):
        """Return False if the job was cancelled or purged, so that its lease cannot be changed."""
        try:
            await self._change_visibility(topic, handle, 0)
        except corgi.CorgiError as error:
            if error.code != "not-delivered":
                raise
            return False
        return True

    async def _change_visibility(self, topic, handle, seconds):
        members = {"ReceiptHandle": handle.text, "VisibilityTimeout": int(seconds)}
        await self.site.call("ChangeMessageVisibility", topic, **members)

    async def _give_with_sdk(self, topic, verdict):
        [error] = await self.sdk.settle(topic, [verdict])
        if error:
            raise error


def _is_retry(step):
    return isinstance(step, Settle) and step.verdict == "retry"


def _leased(topic, document, attempts):
    attributes = document["Attributes"]
    offset = int(attributes["SequenceNumber"]) - FIRST_SEQUENCE_NUMBER
    attempt = int(attributes["ApproximateReceiveCount"])
    key = attributes["MessageGroupId"].encode()
    message = corgi.Message(topic, partition=0, offset=offset, key=key, value=document["Body"].encode())
    return corgi.Leased(message, attempt, _Handle(document["ReceiptHandle"], is_last_attempt=attempt >= attempts))
