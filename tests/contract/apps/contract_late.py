"""Workers that finish a job only after its timed lease has expired: ``python -m contract_late``.

One uses the SDK, and one the SQS API. The program prints the location of its SDK.
"""

import time

from contract_sqs import sqs
from contract_task import URL
from contract_terms import LONG_S, POLL_S, TIMEOUTS

import corgi

WAIT_S = 20


def await_expiry(mq: corgi.sync.Corgi, topic: str, group: str) -> None:
    deadline = time.monotonic() + LONG_S
    while mq.queues.stats(topic, group=group).running:
        assert time.monotonic() < deadline, "the lease has not expired"
        time.sleep(POLL_S)


def acknowledge_late(mq: corgi.sync.Corgi) -> None:
    mq.topics.create("late-sdk", partitions=1, queues=True)
    mq.publish("late-sdk", b"job", key="key")
    [job] = mq.leases.receive("late-sdk", group="workers", lease="1s", wait=WAIT_S)
    await_expiry(mq, "late-sdk", "workers")
    assert mq.leases.settle("late-sdk", [corgi.Verdict(job.receipt, "ack")]) == [None]


def delete_late(mq: corgi.sync.Corgi) -> None:
    url = sqs.create_queue(QueueName="late-sqs")["QueueUrl"]
    sqs.send_message(QueueUrl=url, MessageBody="job")
    [message] = sqs.receive_message(QueueUrl=url, VisibilityTimeout=1, WaitTimeSeconds=WAIT_S)["Messages"]
    await_expiry(mq, "late-sqs", "sqs")
    sqs.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])


if __name__ == "__main__":
    with corgi.connect_sync(URL, **TIMEOUTS) as client:
        acknowledge_late(client)
        delete_late(client)
    print(corgi.__file__)  # noqa: T201 - the test reads it
