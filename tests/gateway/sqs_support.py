"""Helpers for tests of the SQS API: a node with gateways in a thread, and AWS clients that only use the loopback."""

import asyncio
import contextlib
import functools
import json
import os
import secrets
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import botocore.session
from botocore.config import Config
from botocore.exceptions import ClientError

import corgi
from corgi.gateway.options import GatewayOptions
from corgi.gateway.serving import Running, serve
from corgi.gateway.sqs.keys import AccessKey, add_key, read_keys
from corgi.testing.embedded import Broker
from waiting import PATIENCE_S

BUILT = Path(__file__).resolve().parents[2] / ".clients" / "sqs"
ADMIN = ("admin", "a long password")
AWS_ENVIRONMENT = {
    "AWS_ACCESS_KEY_ID": "corgi",
    "AWS_SECRET_ACCESS_KEY": "corgi",
    "AWS_REGION": "us-east-1",
    "AWS_DEFAULT_REGION": "us-east-1",
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_CONFIG_FILE": os.devnull,
    "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
}


@functools.cache
def _session() -> botocore.session.Session:
    return botocore.session.Session()


def sqs_client(
    url: str, token: str | None = None, *, key: AccessKey | None = None, attempts: int = 1, region: str = "us-east-1"
) -> Any:
    """Return the client that ``boto3.client("sqs")`` returns. It leaves validation to the server."""
    assert url.startswith("http://127.0.0.1:")
    config = Config(retries={"total_max_attempts": attempts}, parameter_validation=False, proxies={})
    key = key or AccessKey("corgi", "corgi", "")
    with mock.patch.dict(os.environ, AWS_ENVIRONMENT):
        return _session().create_client(
            "sqs", region, endpoint_url=url, aws_access_key_id=key.id, aws_secret_access_key=key.secret,
            aws_session_token=token, config=config,
        )  # fmt: skip


class Site:
    """A node, with gateways on demand. ``sqs`` is a client of the first one.

    With a ``key_file``, which it creates, the node requires a login. ``access_key`` is the administrator's.
    """

    def __init__(
        self, loop: asyncio.AbstractEventLoop, stack: contextlib.ExitStack, *, kafka: bool, key_file: Path | None
    ) -> None:
        self._loop, self._stack, self.key_file = loop, stack, key_file
        user, password = ADMIN if key_file else (None, None)
        self.broker = self.enter(Broker(groups=2, kafka=kafka, admin_password=password))
        self.servers = self.broker.servers
        self.mq = self.enter(corgi.connect(self.servers, user=user, password=password))
        self.access_key: Any = None
        if key_file:
            add_key(key_file)
            self.access_key = self.issue()
        self.running = self.gateway(key_file=key_file)
        self.url = self.running.url
        self.sqs = self.client(self.url, key=self.access_key)

    def issue(self, user: str | None = None, **options: Any) -> AccessKey:
        return read_keys(self.key_file)[-1].issue(self.run(self.mq.tokens.create(user, **options)).secret)

    def run(self, awaitable: Any) -> Any:
        async def wait() -> Any:
            return await awaitable

        return asyncio.run_coroutine_threadsafe(wait(), self._loop).result(PATIENCE_S)

    def enter(self, manager: Any) -> Any:
        value = self.run(manager.__aenter__())
        self._stack.callback(lambda: self.run(manager.__aexit__(None, None, None)))
        return value

    def gateway(self, **options: Any) -> Running:
        return self.enter(serve(GatewayOptions(**{"servers": self.servers, **options})))

    def client(self, url: str, **options: Any) -> Any:
        return self._stack.enter_context(contextlib.closing(sqs_client(url, **options)))

    def queue(self, *, fifo: bool = False, **attributes: Any) -> Queue:
        return Queue.create(self.sqs, fifo=fifo, **attributes)


@contextlib.contextmanager
def threaded_site(*, kafka: bool = False, key_file: Path | None = None) -> Iterator[Site]:
    loop = asyncio.new_event_loop()
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    try:
        with contextlib.ExitStack() as stack:
            yield Site(loop, stack, kafka=kafka, key_file=key_file)
    finally:
        asyncio.run_coroutine_threadsafe(loop.shutdown_default_executor(), loop).result()
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


class Queue:
    """A queue. Each method of the client is available without its ``QueueUrl``."""

    def __init__(self, sqs: Any, url: str) -> None:
        self.sqs, self.url, self.name = sqs, url, url.rpartition("/")[2]
        self.arn = f"arn:aws:sqs:us-east-1:000000000000:{self.name}"

    @classmethod
    def create(cls, sqs: Any, *, fifo: bool = False, **attributes: Any) -> Queue:
        given = {name: str(value) for name, value in attributes.items()} | ({"FifoQueue": "true"} if fifo else {})
        return cls(sqs, sqs.create_queue(QueueName=secrets.token_hex(5) + ".fifo" * fifo, Attributes=given)["QueueUrl"])

    def __getattr__(self, name: str) -> Any:
        return functools.partial(getattr(self.sqs, name), QueueUrl=self.url)

    def send(self, body: str, group: str | None = None, **members: Any) -> dict[str, Any]:
        if group is not None:
            members["MessageGroupId"] = group
        if self.name.endswith(".fifo"):
            members.setdefault("MessageDeduplicationId", secrets.token_hex(8))
        return self.send_message(MessageBody=body, **members)

    def receive(self, limit: int = 10, **members: Any) -> list[dict[str, Any]]:
        defaults = {"MessageSystemAttributeNames": ["All"], "MessageAttributeNames": ["All"], "VisibilityTimeout": 600}
        return self.receive_message(MaxNumberOfMessages=limit, **defaults | members).get("Messages", [])

    def expect(self, count: int, **members: Any) -> list[dict[str, Any]]:
        """Wait for this many messages."""
        found: list[dict[str, Any]] = []
        while len(found) < count:
            some = self.receive(min(count - len(found), 10), WaitTimeSeconds=20, **members)
            assert some, f"only {len(found)} of {count} messages arrived"
            found += some
        return found

    def delete(self, *messages: dict[str, Any]) -> None:
        for message in messages:
            self.delete_message(ReceiptHandle=message["ReceiptHandle"])

    def attributes(self, *names: str) -> dict[str, str]:
        return self.get_queue_attributes(AttributeNames=list(names or ["All"])).get("Attributes", {})

    def counts(self) -> tuple[int, ...]:
        """Return how many messages are visible, in flight and delayed."""
        found = self.attributes()
        return tuple(int(found[f"ApproximateNumberOfMessages{kind}"]) for kind in ("", "NotVisible", "Delayed"))


def redrive_to(queue: Queue, receives: int = 1) -> str:
    return json.dumps({"deadLetterTargetArn": queue.arn, "maxReceiveCount": receives})


def bodies(messages: list[dict[str, Any]]) -> list[str]:
    return [message["Body"] for message in messages]


def code_of(call: Any, **members: Any) -> str:
    """Return the error code of a call without its common prefix, or "" if it succeeds."""
    try:
        call(**members)
    except ClientError as error:
        return error.response["Error"]["Code"].removeprefix("AWS.SimpleQueueService.")
    return ""
