"""A worker on the SQS API, as one would write it with any AWS SDK: ``python -m contract_sqs``."""

import os
import threading
import time
from contextlib import suppress
from functools import partial

import boto3
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError
from contract_task import QUEUE, perform, work_in_threads
from contract_terms import SESSION_S

ERRORS = ClientError
VISIBILITY_S = SESSION_S // 2
RETRY_S = 0.5

os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
client = partial(
    boto3.client, "sqs", "us-east-1", endpoint_url=os.environ["CONTRACT_GATEWAY"], aws_secret_access_key="corgi",
    config=Config(retries={"total_max_attempts": 1}, proxies={}),
)  # fmt: skip
sqs = client(aws_access_key_id="corgi")


def send(queue: str, name: str, key: str | None = None, token: str = "") -> None:
    group = {} if key is None else {"MessageGroupId": key}
    caller = client(aws_access_key_id="corgi", aws_session_token=token) if token else sqs
    caller.send_message(QueueUrl=f"sqs-{queue}", MessageBody=name, **group)


def handle(message: dict) -> None:
    def extend() -> None:
        while not finished.wait(1):
            with suppress(BotoCoreError, ClientError):
                sqs.change_message_visibility(**receipt, VisibilityTimeout=VISIBILITY_S)

    finished, receipt = threading.Event(), {"QueueUrl": f"sqs-{QUEUE}", "ReceiptHandle": message["ReceiptHandle"]}
    threading.Thread(target=extend, daemon=True).start()
    perform(message["Body"])
    finished.set()
    while True:
        try:
            sqs.delete_message(**receipt)
            return
        except ClientError as error:
            if error.response["ResponseMetadata"]["HTTPStatusCode"] < 500:
                return
        time.sleep(RETRY_S)


def work(stop: threading.Event) -> None:
    while not stop.is_set():
        try:
            received = sqs.receive_message(QueueUrl=f"sqs-{QUEUE}", WaitTimeSeconds=1, VisibilityTimeout=VISIBILITY_S)
        except ClientError:
            stop.wait(RETRY_S)
            continue
        for message in received.get("Messages", ()):
            handle(message)


if __name__ == "__main__":
    work_in_threads(work)
