"""The actions that create, list, change, purge and delete queues."""

from collections.abc import Mapping, Sequence
from time import time
from typing import Any

from corgi import Corgi
from corgi._internal import count_messages, write_call
from corgi.base.errors import CorgiError
from corgi.base.limits import MIB
from corgi.base.topics.topic_settings import ParsedSettings
from corgi.gateway.sqs import shapes
from corgi.gateway.sqs.attributes import COUNTS, NAMES, attributes_of, changed, settings_for
from corgi.gateway.sqs.errors import SqsError, invalid, missing, within
from corgi.gateway.sqs.query import NOT_XML
from corgi.gateway.sqs.queues import (
    ATTRIBUTE,
    GROUP,
    NAME,
    NUMBERS,
    TAG,
    Call,
    Queue,
    all_queues,
    alter_queue,
    find_queue,
)
from corgi.gateway.sqs.shapes import Result
from corgi.integration import purge_with_leases

LISTED_MAX = 1_000
SETTINGS_MAX = 64  # in one request to a node
TAGS_MAX, TAG_KEY_MAX, TAG_VALUE_MAX = 50, 128, 256
_NEXT = "after."  # a NextToken is this and the last name
_TOPIC = {
    "queues": "true",
    "cleanup": "settled",
    "cleanup_groups": GROUP,
    "max_batch_bytes": str(2 * MIB),  # the largest message, with its headers
    "retention_ms": str(1000 * NUMBERS["MessageRetentionPeriod"][2]),
}


@write_call
async def create_queue(call: Call, request: shapes.CreateQueue) -> Result:
    """Create a topic with one partition, in the Paxos group of its dead-letter queue."""
    name, now = request.queue_name, str(int(time()))
    if not NAME.fullmatch(name):
        raise invalid("A queue name must have 1 to 80 letters, digits, hyphens or underscores, and may end with .fifo.")
    queue = Queue(name, _TOPIC)
    if queue.fifo != (request.attributes.get("FifoQueue", "").lower() == "true"):
        raise invalid("The name of a queue must end with .fifo if, and only if, its attribute FifoQueue is true.")
    settings, tags = await settings_for(call, queue, request.attributes), _tag_labels(request.tags, {})
    config: dict[str, Any] = {**changed(queue, settings).config, "keyless": not queue.fifo}
    config |= {ATTRIBUTE + "CreatedTimestamp": now, ATTRIBUTE + "LastModifiedTimestamp": now}
    beside = config.get("redrive_topic", "")
    if beside and len((await call.mq.topics.describe(beside)).partitions) > 1:
        beside = ""
    later = dict(list(tags.items())[SETTINGS_MAX - len(config) :])
    config |= {key: value for key, value in tags.items() if key not in later}
    try:
        await call.mq.topics.create(name, colocate_with=beside, **config)
        await alter_queue(call.mq, name, later)
    except CorgiError as error:
        if error.code != "topic-exists":
            raise
        present = await find_queue(call.mq, name)
        if present is None:
            raise SqsError("QueueNameExists", f"The topic {name!r} exists, and is not an SQS queue.") from None
        if attributes_of(call, changed(present, settings)) != attributes_of(call, present):
            raise SqsError("QueueNameExists", f"The queue {name!r} exists with other attributes.") from None
    return {"QueueUrl": call.url_of(name)}


async def delete_queue(call: Call, request: shapes.OfQueue) -> Result:
    await call.mq.topics.delete((await call.queue(request.queue_url, current=True)).name)
    return None


async def purge_queue(call: Call, request: shapes.OfQueue) -> Result:
    queue = await call.queue(request.queue_url, current=True)
    try:
        await purge_with_leases(call.mq.queues, queue.name, GROUP)
    except CorgiError as error:
        if error.code != "invalid-argument":
            raise
        await purge_with_leases(call.mq.queues, queue.name, GROUP, delayed=False)  # other consumer groups need them
    return None


async def get_queue_url(call: Call, request: shapes.GetQueueUrl) -> Result:
    return {"QueueUrl": call.url_of((await call.named(request.queue_name, current=True)).name)}


async def list_queues(call: Call, request: shapes.Listing) -> Result:
    queues = [queue for queue in await all_queues(call.mq) if queue.name.startswith(request.queue_name_prefix)]
    return {name: value for name, value in _page(call, request, queues, "QueueUrls").items() if value}


async def list_dead_letter_source_queues(call: Call, request: shapes.Listing) -> Result:
    queue = await call.queue(request.queue_url, current=True)
    return _page(call, request, await sources_of(call.mq, queue), "queueUrls")


async def sources_of(mq: Corgi, queue: Queue) -> list[Queue]:
    """Return the queues whose dead-letter queue this is."""
    return [one for one in await all_queues(mq) if ParsedSettings.of(one.config).redrive_topic == queue.name]


def _page(call: Call, request: shapes.Listing, queues: Sequence[Queue], member: str) -> dict[str, Any]:
    limit = LISTED_MAX if request.max_results is None else within("MaxResults", request.max_results, 1, LISTED_MAX)
    if request.next_token and not request.next_token.startswith(_NEXT):
        raise invalid("NextToken is not from an earlier response.")
    names = [queue.name for queue in queues if _NEXT + queue.name > request.next_token]
    more = {"NextToken": _NEXT + names[limit - 1]} if len(names) > limit and request.max_results else {}
    return {member: [call.url_of(name) for name in names[:limit]], **more}


async def get_queue_attributes(call: Call, request: shapes.GetQueueAttributes) -> Result:
    queue, wanted = await call.queue(request.queue_url, current=True), set(request.attribute_names)
    if unknown := wanted - NAMES:
        raise SqsError("InvalidAttributeName", f"A queue has no attribute {min(unknown)[:100]!r}.")
    found = attributes_of(call, queue)
    if not wanted.isdisjoint(("All", *COUNTS)):
        try:
            stats = await count_messages(call.mq.queues, queue.name, GROUP)
            counts = stats.unsettled - stats.running, stats.running, stats.delayed
            found |= zip(COUNTS, map(str, counts), strict=True)
        except CorgiError as error:  # producers ask for All to learn the queue's type, and may not see its consumers
            if error.code != "permission-denied" or not wanted.isdisjoint(COUNTS):
                raise
    found = {name: value for name, value in found.items() if name in wanted or "All" in wanted}
    return {"Attributes": found} if found else {}


async def set_queue_attributes(call: Call, request: shapes.SetQueueAttributes) -> Result:
    queue = await call.queue(request.queue_url, current=True)
    settings = await settings_for(call, queue, request.attributes)
    await alter_queue(call.mq, queue.name, settings | {ATTRIBUTE + "LastModifiedTimestamp": str(int(time()))})
    return None


async def list_queue_tags(call: Call, request: shapes.OfQueue) -> Result:
    tags = (await call.queue(request.queue_url, current=True)).labels(TAG)
    return {"Tags": tags} if tags else {}


async def tag_queue(call: Call, request: shapes.TagQueue) -> Result:
    queue = await call.queue(request.queue_url, current=True)
    if not request.tags:
        raise missing("Tags")
    await alter_queue(call.mq, queue.name, _tag_labels(request.tags, queue.labels(TAG)))
    return None


async def untag_queue(call: Call, request: shapes.UntagQueue) -> Result:
    queue = await call.queue(request.queue_url, current=True)
    if not request.tag_keys:
        raise missing("TagKeys")
    await alter_queue(call.mq, queue.name, {TAG + key: None for key in queue.labels(TAG).keys() & request.tag_keys})
    return None


def _tag_labels(tags: Mapping[str, str], present: Mapping[str, str]) -> dict[str, Any]:
    if len(tags.keys() | present.keys()) > TAGS_MAX:
        raise invalid(f"A queue can have at most {TAGS_MAX} tags.")
    for key, value in tags.items():
        if not 1 <= len(key) <= TAG_KEY_MAX or len(value) > TAG_VALUE_MAX or NOT_XML.search(key + value):
            raise invalid(f"A tag needs a key of 1 to {TAG_KEY_MAX} characters, and a value of up to {TAG_VALUE_MAX}.")
    return {TAG + key: value for key, value in tags.items()}


async def change_permissions(_call: Call, _request: shapes.OfQueue) -> Result:
    raise SqsError("UnsupportedOperation", "Corgi has no IAM policies; grant access with `corgi user`.")
