"""Queues: how one is stored as a topic, and how a request names it.

A queue is a topic with queues that deletes what the consumer group ``sqs`` has settled. Attributes that the nodes
enforce are topic settings. Each other attribute, and each tag, is a label of its own, so changes do not conflict.
"""

import re
from collections.abc import Mapping
from typing import Any, NamedTuple

from litestar.types import Scope

from corgi import Corgi
from corgi._internal import cached_settings
from corgi.base.errors import CorgiError
from corgi.base.limits import MIB
from corgi.base.topics.topic_settings import ParsedSettings
from corgi.gateway.context import Gateway
from corgi.gateway.sqs.errors import SqsError, missing
from corgi.gateway.sqs.login import Login

GROUP = "sqs"
ACCOUNT = "000000000000"
ATTRIBUTE, TAG = "label.sqs.", "label.tag."
NAME = re.compile(r"[\w-]{1,80}|[\w-]{1,75}\.fifo", re.ASCII)
NUMBERS = {  # attributes with their minimum, maximum and default
    "DelaySeconds": (0, 900, 0),
    "MaximumMessageSize": (1_024, MIB, MIB),
    "MessageRetentionPeriod": (60, 1_209_600, 345_600),
    "ReceiveMessageWaitTimeSeconds": (0, 20, 0),
    "VisibilityTimeout": (0, 43_200, 30),
}
_ARN = re.compile(r"arn:[\w-]+:sqs:[\w-]*:\w*:([\w.-]{1,80})", re.ASCII)


class Queue(NamedTuple):
    """A queue, and the settings of its topic. ``id`` is the topic's, if ``find_queue`` has asked the cluster."""

    name: str
    config: Mapping[str, str]
    id: int = 0

    @property
    def fifo(self) -> bool:
        return self.name.endswith(".fifo")

    @property
    def exists(self) -> bool:
        """Whether the topic is an SQS queue."""
        return GROUP in ParsedSettings.of(self.config).cleanup_groups and bool(NAME.fullmatch(self.name))

    def attribute(self, name: str, default: str = "") -> str:
        return self.config.get(ATTRIBUTE + name, default)

    def number(self, name: str) -> int:
        """Return an attribute of ``NUMBERS``. An operator may have put anything into its label."""
        low, high, default = NUMBERS[name]
        text = self.config.get(ATTRIBUTE + name, "")
        return min(max(int(text), low), high) if text.isdecimal() else default

    def labels(self, prefix: str) -> dict[str, str]:
        return {key.removeprefix(prefix): value for key, value in self.config.items() if key.startswith(prefix)}


class Call:
    """One request, with its caller's client."""

    def __init__(self, gateway: Gateway, scope: Scope, login: Login, mq: Corgi) -> None:
        self.gateway = gateway
        self.scope = scope
        self.login = login
        self.mq = mq

    async def queue(self, url: str, *, current: bool = False) -> Queue:
        """Return the queue with this URL. Only its last segment counts, so the URL of any gateway works."""
        url = url or self.scope["path"].strip("/")
        if not url:
            raise missing("QueueUrl")
        return await self.named(url.rstrip("/").rpartition("/")[2], current=current)

    async def named(self, name: str, *, current: bool = False) -> Queue:
        """Return a queue, from the client's cache unless ``current`` is set."""
        queue = await find_queue(self.mq, name, current=current)
        if queue is None:
            raise SqsError("QueueDoesNotExist", f"The queue {name[:100]!r} does not exist.")
        return queue

    def url_of(self, name: str) -> str:
        """Return a queue's URL at the address that the caller used."""
        options, host = self.gateway.options, self.login.headers.get("host", "")
        return f"http{'s' * options.secure}://{host}{options.root_path}/{ACCOUNT}/{name}"

    def arn_of(self, name: str) -> str:
        """Return a queue's ARN in the region for which the request was signed."""
        return f"arn:aws:sqs:{self.login.region}:{ACCOUNT}:{name}"


async def find_queue(mq: Corgi, name: str, *, current: bool = True) -> Queue | None:
    if not NAME.fullmatch(name):
        return None
    try:
        if current:
            topic = await mq.topics.describe(name)
            queue = Queue(name, topic.config, topic.id)
        else:
            queue = Queue(name, await cached_settings(mq.leases, name))
    except CorgiError as error:
        if error.code != "unknown-topic":
            raise
        return None
    return queue if queue.exists else None


async def all_queues(mq: Corgi) -> list[Queue]:
    """Return the queues that the caller may see, sorted by name."""
    return [queue for topic in await mq.topics.list() if (queue := Queue(topic.name, topic.config)).exists]


async def alter_queue(mq: Corgi, name: str, settings: Mapping[str, Any]) -> None:
    if settings:
        await mq.topics.alter(name, **settings)


def name_in_arn(arn: object) -> str:
    """Return the queue name in an ARN of any region and account, or "" if it is not the ARN of a queue."""
    found = _ARN.fullmatch(arn) if isinstance(arn, str) else None
    return found[1] if found else ""
