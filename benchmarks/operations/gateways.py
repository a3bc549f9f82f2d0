"""The HTTP API and SQS."""

import asyncio

import corgi
from operations.bench import Bench, case
from operations.calls import SMALL, WORKERS, drain, each, nothing


@case(300)
async def http_api(b: Bench, mq: corgi.Corgi, n: int) -> None:
    await mq.topics.create("jobs", kind="jobs")
    await mq.topics.create("tasks", kind="tasks")
    await mq.run(nothing, "jobs", until_idle=True, **WORKERS)
    values = [{"value": SMALL.decode()}]
    with b.row("http publish", n):
        await each(n, lambda i: b.http("POST", "/v1/topics/jobs/messages", data=SMALL))
    with b.row("http batch", n):
        await b.http("POST", "/v1/topics/jobs/batch", json={"messages": values * n})
    with b.row("http receive 10, settle", 2 * n):
        left = 2 * n
        while left:
            messages = (await b.http("POST", "/v1/topics/jobs/receive", WORKERS | {"limit": 10}))["messages"]
            await b.http("POST", "/v1/topics/jobs/settle", json={"ack": [one["receipt"] for one in messages]})
            left -= len(messages)
    with b.row("http submit", n):
        jobs = await each(n, lambda i: b.http("POST", "/v1/topics/tasks/jobs", data=SMALL))
    with b.row("http job status", n):
        await each(jobs, lambda job: b.http("GET", job["url"]))
    with b.row("http job batch", n):
        await b.http("POST", "/v1/topics/tasks/job-batches", json={"jobs": values * n})


@case(200)
async def sqs_api(b: Bench, mq: corgi.Corgi, n: int) -> None:
    sqs, body = b.sqs(), SMALL.decode()
    for name, queue, attributes in (("", "plain", {}), (" FIFO", "ordered.fifo", {"FifoQueue": "true"})):
        url = sqs.create_queue(QueueName=queue, Attributes=attributes)["QueueUrl"]

        def message(i: int, name: str = name) -> dict[str, str]:
            return {"MessageBody": body} | (
                {"MessageGroupId": str(i), "MessageDeduplicationId": str(i)} if name else {}
            )

        with b.row(f"sqs{name} send", n // 5):
            for i in range(n // 5):
                sqs.send_message(QueueUrl=url, **message(-1 - i))
        with b.row(f"sqs{name} send 10", n):
            for first in range(0, n, 10):
                sqs.send_message_batch(
                    QueueUrl=url, Entries=[{"Id": str(i), **message(i)} for i in range(first, first + 10)]
                )
        await b.call(
            f"sqs{name} attributes",
            lambda: asyncio.to_thread(sqs.get_queue_attributes, QueueUrl=url, AttributeNames=["All"]),
        )
        with b.row(f"sqs{name} receive 10, delete", n + n // 5):
            drain(sqs, url, n + n // 5)
