"""Many interfaces beside large values, many topics or a backlog."""

import asyncio
import os
import signal

import corgi
from operations.bench import Bench, case
from operations.calls import LARGE, SMALL, WORKERS, Order, count, drain, each, nothing


@case(8)
async def large_values(b: Bench, mq: corgi.Corgi, n: int) -> None:
    app, text = corgi.App("shop"), LARGE.decode()

    @app.job()
    async def bill(order: Order) -> int:
        return len(order.note)

    await mq.topics.create("plain")
    with b.row("1 MB sdk publish", n):
        await each(n, lambda i: mq.publish("plain", LARGE), 4)
    with b.row("1 MB sdk replay", n):
        await count(mq.replay("plain"))
    await app.run(mq, until_idle=True)
    with b.row("1 MB app submit", n):
        await each(n, lambda i: bill.submit(Order(i, "ada", text)), 4)
    await b.call("1 MB jobs.list", lambda: mq.jobs.list(bill.topic, state="ready", **WORKERS))
    await b.get("1 MB console /queues/jobs", "/queues/jobs", topic=bill.topic, state="ready", **WORKERS)
    with b.row("1 MB app run", n):
        await app.run(mq, until_idle=True)
    with b.row("1 MB http publish", n):
        await each(n, lambda i: b.http("POST", "/v1/topics/plain/messages", data=LARGE), 4)
    await b.get("1 MB console /topic", "/topic", name="plain")
    b.command_row("1 MB corgi sub", "sub", "plain", "--start", "earliest", "--until-end", count=2 * n)
    sqs = b.sqs()
    url = sqs.create_queue(QueueName="large")["QueueUrl"]
    with b.row("1 MB sqs send", n):
        for _ in range(n):
            sqs.send_message(QueueUrl=url, MessageBody=text)
    with b.row("1 MB sqs receive, delete", n):
        drain(sqs, url, n)


@case(100)
async def many_topics(b: Bench, mq: corgi.Corgi, n: int) -> None:
    with b.row("topics: create", n):
        await each(n, lambda i: mq.topics.create(f"t{i}", kind="jobs"), 8)
    with b.row("topics: first publish", n):
        await each(n, lambda i: mq.publish(f"t{i}", SMALL))
    with b.row("topics: start and stop a worker", n):
        await each(n, lambda i: mq.run(nothing, f"t{i}", group=f"g{i}", start="earliest", until_idle=True))
    await b.call("topics: sdk list", mq.topics.list)
    await b.call("topics: sdk health", mq.health)
    await b.get("topics: http page", "/v1/topics")
    await b.get("topics: http groups page", "/v1/groups")
    for path in ("/", "/topics", "/queues", "/groups", "/dead-letters"):
        await b.get(f"topics: console {path}", path)
    with b.row("topics: idle second after that", 5):
        await asyncio.sleep(5)
    sqs = b.sqs()
    await b.call("topics: sqs list_queues", lambda: asyncio.to_thread(sqs.list_queues))
    b.command_row("topics: corgi topic list", "topic", "list")
    b.command_row("topics: corgi group list", "group", "list")
    with b.row("topics: delete", n):
        await each(n, lambda i: mq.topics.delete(f"t{i}"), 8)


@case(20_000)
async def backlog(b: Bench, mq: corgi.Corgi, n: int) -> None:
    await mq.topics.create("jobs", kind="jobs")
    await mq.topics.create("table", cleanup="compact")
    await mq.run(nothing, "jobs", until_idle=True, **WORKERS)
    for topic in ("jobs", "table"):
        for first in range(0, n, 100):
            await mq.publish_many(topic, [(f"k{i // 3}", SMALL) for i in range(first, first + 100)])
    await b.call("backlog: queues.stats", lambda: mq.queues.stats("jobs", **WORKERS))
    await b.call("backlog: queues.list", lambda: mq.queues.list("jobs", **WORKERS))
    await b.call("backlog: queues.page", lambda: mq.queues.page("jobs", **WORKERS))
    await b.call("backlog: jobs.list", lambda: mq.jobs.list("jobs", state="ready", **WORKERS))
    await b.call("backlog: mq.get", lambda: mq.get("table", "k7"))
    await b.call("backlog: search by key", lambda: mq.search("jobs", key="k7"))
    await b.call("backlog: search for text", lambda: mq.search("jobs", text="absent"))
    await b.call("backlog: trace by key", lambda: mq.trace("jobs", key="k7"))
    await b.get("backlog: http jobs", "/v1/topics/jobs/jobs", state="ready", **WORKERS)
    await b.get("backlog: console /topic", "/topic", name="jobs")
    await b.get("backlog: console /queues", "/queues", topic="jobs", **WORKERS)
    await b.get("backlog: console /queues/jobs", "/queues/jobs", topic="jobs", state="ready", **WORKERS)
    b.command_row("backlog: corgi job list", "job", "list", "jobs", "--group", "workers", "--state", "ready")
    b.command_row("backlog: backup", "backup", b.folder / "backup", count=2 * n)
    await mq.close()
    os.kill(b.node, signal.SIGKILL)
    b.stop()
    b.start()
    async with corgi.connect() as mq:
        async with mq.receiver("jobs", **WORKERS) as receiver:
            await anext(aiter(receiver))
        b.report("backlog: restart until a delivery /call", 1, [0, b.cpu()[1], 0])
        with b.row("backlog: purge_all", n):
            await mq.queues.purge_all("jobs", **WORKERS)
    config = b.folder / "new.toml"
    settings = f'node = 1\ndata = "{b.folder}/new"\nlisten = "127.0.0.1:1"\ncluster_id = "{os.urandom(16).hex()}"\n'
    config.write_text(settings + '[[members]]\nnode = 1\naddress = "127.0.0.1:1"\n')  # this node is never started
    b.command_row("backlog: restore", "backup", "restore", b.folder / "backup", "--config", config, count=2 * n)
