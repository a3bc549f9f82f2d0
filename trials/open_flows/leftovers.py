"""Names, timers and flows that one release leaves, and another one uses. Usage: leftovers.py leave|use NAME."""

import asyncio
import contextlib
import datetime
import json
import sys
from collections.abc import Awaitable
from pathlib import Path

import corgi

app = corgi.App("leftovers")
broken = {"leave"}.intersection(sys.argv)


def untyped() -> dict:
    return {"on": datetime.date(2030, 1, 1)}


@app.job()
async def child(name: str, job: corgi.Context) -> str:
    if name == "fail" and broken:
        raise corgi.FinalError(name)
    if name == "cancel":
        await job.sleep("long", "1d")
    return name


@app.job()
async def flow(name: str, job: corgi.Context) -> str:
    if name == "untyped":
        await job.step("untyped", untyped)
    if name == "late":
        await job.wait_for("first", str, timeout="2s")
    await job.call_all("children", child, [name, "other"])
    return await job.wait_for("go", str, timeout="1d")


async def work(seconds: float) -> None:
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(app.run(), seconds)


async def leave(mq: corgi.Corgi, name: str) -> None:
    await mq.topics.create(name, kind="jobs", partitions=3, results="1d")
    ids = {}
    for key in ("k", None):
        for timer in ("replace", "repeat", "cancel"):
            await mq.publish(name, b"old", key=key, delay="1h", timer_id=f"{timer}-{key}")
        await mq.publish(name, b"old", key=key, dedup_id="once", dedup_for="1h")
        await mq.submit(name, b"old", key=key, unique="only")
        ids[f"timer-{key}"] = (await mq.submit(name, b"old", key=key, delay="1h", timer_id=f"job-{key}")).id
    for kind in ("fail", "cancel", "untyped", "late", "early"):
        job = await flow.submit(kind)
        ids[kind] = job.id
    await job.send("go", "sent early")
    await work(12)
    await asyncio.to_thread(Path(f"{name}.json").write_text, json.dumps(ids))


async def expect(title: str, call: Awaitable, wanted: object, field: str = "") -> None:
    try:
        found = await call
        found = getattr(found, field) if field else found
    except corgi.CorgiError as error:
        found = repr(error)
    print("ok" if found == wanted else f"WRONG: {found!r}, not {wanted!r}:", title)


async def use(mq: corgi.Corgi, name: str) -> None:
    ids = json.loads(await asyncio.to_thread(Path(f"{name}.json").read_text))
    for key in ("k", None):
        await mq.publish(name, b"new", key=key, delay="1h", timer_id=f"replace-{key}", replace=True)
        repeat = mq.publish(name, b"new", key=key, delay="1h", timer_id=f"repeat-{key}")
        await expect("timer_id", repeat, True, "duplicate")
        await mq.timers.cancel(f"cancel-{key}", topic=name)
        await expect("dedup_id", mq.publish(name, b"new", key=key, dedup_id="once"), True, "duplicate")
        await expect("unique", mq.submit(name, b"new", key=key, unique="only"), True, "duplicate")
        await expect("delayed job", mq.job(ids[f"timer-{key}"]).status(), "delayed", "state")
    await expect("pending timers", mq.timers.list(name), 6, "total")
    await flow.job(ids["cancel"]).cancel()
    retry = ["-m", "corgi", "dlq", "retry", "leftovers.flow", "workers"]
    await (await asyncio.create_subprocess_exec(sys.executable, *retry)).wait()
    await expect("send after a retry", flow.job(ids["late"]).send("first", "now"), True)
    for kind in ("fail", "untyped", "late"):
        await expect(f"send to {kind}", flow.job(ids[kind]).send("go", kind), True)
    await work(12)
    for kind in ("fail", "untyped", "late"):
        await expect(kind, flow.job(ids[kind]).result(timeout="3s"), kind)
    await expect("early", flow.job(ids["early"]).result(timeout="3s"), "sent early")
    await expect("cancel", flow.job(ids["cancel"]).status(), "cancelled", "state")
    print("children, of which none should wait:", await mq.queues.stats("leftovers.child", group="workers"))


async def main(action: str, name: str) -> None:
    await {"leave": leave, "use": use}[action](await app.client(), name)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
