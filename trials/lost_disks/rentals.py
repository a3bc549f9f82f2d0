"""Tool rentals, each open until its tool is returned, and the ledger."""

import os
import time

import corgi

app = corgi.App("shop")


def note(kind: str, name: str, detail: object = "") -> str:
    with open("ledger", "a") as ledger:
        ledger.write(f"{kind}\t{name}\t{detail}\t{os.getpid()}\t{time.time():.1f}\n")
    return name


def effect(name: str) -> str:
    return note("got", name)


@app.job()
async def charge(name: str) -> str:
    return effect(f"{name}/charge")


@app.job()
async def rent(name: str, job: corgi.Context) -> str:
    await job.step("hand-over", effect, f"{name}/hand-over")
    await job.call("deposit", charge, name)
    await job.sleep("minimum", "10s")
    assert await job.wait_for("returned", str, timeout="1d") == name
    try:
        await job.wait_for("complaint", str, timeout="3s")
    except corgi.WaitTimeoutError:
        await job.step("refund", effect, f"{name}/refund")
    return name
