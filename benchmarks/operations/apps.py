"""An app's functions, and their dead letters."""

import asyncio

import corgi
from operations.bench import Bench, case
from operations.calls import WORKERS, Order, count, each, pages, running


@case(1000)
async def app_jobs(b: Bench, mq: corgi.Corgi, n: int) -> None:
    app = corgi.App("shop")

    @app.job()
    async def bill(order: Order) -> int:
        return order.number

    @app.job()
    def plain(order: Order) -> int:
        return order.number

    @app.job(backoff="1ms", backoff_max="1ms")
    async def flaky(order: Order, job: corgi.Context) -> int:
        if job.attempt < 3:
            raise ConnectionError("the database is down")
        return order.number

    await app.run(mq, until_idle=True)
    for name, options in {
        "": lambda i: {},
        ", a key each": lambda i: {"key": str(i)},
        ", delay": lambda i: {"delay": "1ms"},
        ", unique": lambda i: {"unique": str(i)},
    }.items():
        with b.row(f"app submit{name}", n):
            jobs = await each(n, lambda i: bill.submit(Order(i, "ada"), **options(i)))
        if "unique" in name:
            with b.row("app submit, unique duplicate", n):
                await each(n, lambda i: bill.submit(Order(i, "ada"), **options(i)))
        with b.row(f"app run{name}", n):
            await app.run(mq, until_idle=True)
        if name in ("", ", delay"):
            with b.row(f"app result{name}", n):
                await each(jobs, lambda job: job.result())
    with b.row("app submit, unique again after its end", n):
        await each(n, lambda i: bill.submit(Order(i, "ada"), unique=str(i)))
    await app.run(mq, until_idle=True)
    with b.row("app submit_batch", n):
        batch = await bill.submit_batch([Order(i, "ada") for i in range(n)], then=plain.message(Order(0, "ada")))
    with b.row("app run a batch, and results", n):
        await app.run(mq, until_idle=True)
        await batch.results(None)
    await each(n, lambda i: plain.submit(Order(i, "ada")))
    with b.row("app run, plain function", n):
        await app.run(mq, until_idle=True)
    jobs = await each(n // 2, lambda i: flaky.submit(Order(i, "ada")))
    with b.row("app attempt, two of three fail", len(jobs) * 3):
        async with running(app, mq):
            await each(jobs, lambda job: job.result(None))
    await b.get("console /queues/app", "/queues/app", name="shop")


@case(150)
async def app_one_key(b: Bench, mq: corgi.Corgi, n: int) -> None:
    app = corgi.App("shop")

    @app.job()
    async def bill(number: int) -> int:
        return number

    @app.job(concurrency=16)
    async def limited(number: int) -> int:
        return number

    @app.job(key_rate="100000/s")
    async def rated(number: int) -> int:
        return number

    await app.run(mq, until_idle=True)
    for name, function, key in (
        ("one key", bill, lambda i: "ada"),
        ("concurrency limit", limited, lambda i: None),
        ("key_rate", rated, str),
    ):
        await each(n, lambda i: function.submit(i, key=key(i)))
        with b.row(f"app run, {name}", n):
            await app.run(mq, until_idle=True)
    async with running(app, mq):
        with b.row("app request, one caller", n):
            await each(n, bill.request, 1)


@case(1000)
async def dead_letters(b: Bench, mq: corgi.Corgi, n: int) -> None:
    app = corgi.App("shop")

    @app.job(attempts=1)
    async def bill(order: Order) -> int:
        raise ConnectionError(f"the database is down for {order.number}")

    await app.run(mq, until_idle=True)
    jobs = await each(n, lambda i: bill.submit(Order(i, "ada")))
    with b.row("dead: fail", n):
        await app.run(mq, until_idle=True)
    letters = mq.dead_letters(bill.topic, **WORKERS)
    with b.row("dead: unresolved", n):
        assert await count(letters.unresolved()) == n
    with b.row("dead: all pages", n):
        assert await pages(lambda after: letters.page(after=after)) == n
    with b.row("dead: status", n):
        await each(jobs, lambda job: job.status())
    await b.get("dead: console", "/dead-letters", topic=bill.topic, **WORKERS)
    b.command_row("dead: corgi dlq errors", "dlq", "errors", bill.topic, "workers")
    b.command_row("dead: corgi dlq list", "dlq", "list", bill.topic, "workers")
    path, ids = f"/v1/topics/{bill.topic}/dead-letters/resolve", iter(range(n))
    await b.call(
        "dead: http retry one",
        lambda: b.http("POST", path, WORKERS, json={"action": "retry", "ids": [f"0-{next(ids)}"]}),
    )
    newest = reversed(jobs)
    await b.call(
        "dead: http retry one job",
        lambda: b.http("POST", path, WORKERS, json={"action": "retry", "ids": [next(newest).id]}),
    )
    with b.row("dead: retry all", n):
        await letters.retry()
    with b.row("dead: fail again", n):
        await app.run(mq, until_idle=True)
    with b.row("dead: drop all", n):
        await letters.drop()


@case(1000)
async def finding(b: Bench, mq: corgi.Corgi, n: int) -> None:
    app = corgi.App("shop")

    @app.job(key_concurrency=2)
    async def bill(order: Order, job: corgi.Context) -> int:
        return await job.wait_for("approval", int, timeout="1h") if order.number % 2 else order.number

    await app.run(mq, until_idle=True)
    await each(n, lambda i: bill.submit(Order(i, "ada"), key=f"k{i // 2}"))
    async with running(app, mq):
        while (await mq.queues.stats(bill.topic, **WORKERS)).waiting < n // 2:
            await asyncio.sleep(0.1)
    await b.call("find: jobs of a key", lambda: bill.jobs(key="k7"))
    await b.call("find: waiting jobs", lambda: bill.jobs(state="waiting"))
    await b.call("find: jobs in any state", bill.jobs)
    await b.call("find: queues.stats", lambda: mq.queues.stats(bill.topic, **WORKERS))
    await b.get("find: console /search", "/search", q="k7")
