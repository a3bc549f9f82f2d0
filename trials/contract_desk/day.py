"""A day at the desk, compared with its ledger. `--faults` adds a deploy and kills."""

import asyncio
import os
import sys
import time
from collections import Counter
from decimal import Decimal

import httpx
from rig import Rig, free_port, running


def check(what: str, got: object, right: object) -> None:
    print("ok   " if got == right else f"WRONG {got!r:.300}:", what, flush=True)


async def incidents(rig: Rig, worker) -> None:
    await asyncio.sleep(2)
    second = rig.worker(2)
    worker.terminate()
    await asyncio.sleep(5)
    rig.nodes[1].kill()
    await asyncio.sleep(3)
    second.kill()
    rig.worker(2)
    rig.node(1)


async def day(rig: Rig, port: int) -> None:
    import desk
    from sqlmodel import SQLModel, select

    async with desk.engine.begin() as connection:
        await connection.run_sync(SQLModel.metadata.create_all)
    rig.spawn("model", "uvicorn", "model:web", "--port", os.environ["DESK_MODEL"].rpartition(":")[2])
    rig.spawn("web", "uvicorn", "desk:web", "--port", str(port))
    worker, site = rig.worker(), httpx.AsyncClient(base_url=f"http://127.0.0.1:{port}", trust_env=False, timeout=30)
    accounts = {c: await desk.account.submit(desk.Account(customer=c), name=c) for c in ("big", "a", "b")}
    await (await desk.read_page.submit("warm")).result()
    while "Uvicorn running" not in (rig.folder / "web.log").read_text():  # noqa: ASYNC110
        await asyncio.sleep(0.2)
    faults = asyncio.create_task(incidents(rig, worker) if "--faults" in sys.argv else asyncio.sleep(0))

    async def life(name: str, customer: str, pages: list[str]) -> float:
        began, contract = time.monotonic(), {"name": name, "customer": customer, "pages": pages}
        job = desk.review.job((await site.post("/contracts", json=contract)).json())
        async for status in job.follow(timeout="2m"):
            if status.progress == "drafted":
                break
        if name == "withdrawn":
            check("cancelled", (await job.cancel(), (await job.status()).state), (True, "cancelled"))
            return 0
        if name == "scanned":
            check("dead", status.state, "dead")
            await desk.model.post("/repair")
            await (await desk.app.client()).dead_letters(desk.review.topic, group="workers").retry()
        (await site.post(f"/contracts/{name}/approval")).raise_for_status()
        if (text := await job.result("2m")) != f"{name.upper()} yes ada {','.join(pages).upper()}":
            check(name, text, None)
        return round(time.monotonic() - began, 1)

    async with asyncio.TaskGroup() as group:
        big = [group.create_task(life(f"big{n}", "big", [f"p{p}" for p in range(100)])) for n in range(4)]
        group.create_task(life("withdrawn", "a", ["x"]))
        group.create_task(life("scanned", "big", ["x", "scan"]))
        batch = await desk.read_page.submit_batch(list("abcdef"), then=desk.imported.message("old"))
        small = []
        for n in range(16):
            small.append(group.create_task(life(f"small{n}", "ab"[n % 2], [f"s{n}"])))
            await asyncio.sleep(1)
    await faults
    print("seconds:", [task.result() for task in big], [task.result() for task in small])
    check("batch", await batch.results(), list("ABCDEF"))
    await asyncio.sleep(6)
    for customer, count in (("big", 5), ("a", 8), ("b", 8)):
        await accounts[customer].send("fees", Decimal(0))
        check(f"fees of {customer}", await accounts[customer].result(), Decimal("1.10") * count)
    async with desk.sessions() as session:
        entries = (await session.exec(select(desk.Entry).order_by(desk.Entry.id))).all()
    kinds = Counter(entry.kind for entry in entries)
    check("entries", [kinds[kind] for kind in ("uploaded", "archived", "imported")], [22, 21, 1])
    check("indexed last", [entry.kind for entry in entries if entry.subject != "old"][-1], "indexed")


if __name__ == "__main__":
    os.environ["DESK_MODEL"] = f"http://127.0.0.1:{free_port()}"
    with running() as started:
        asyncio.run(day(started, free_port()))
