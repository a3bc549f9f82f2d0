"""An App with steps for the new release. Usage: flows.py submit|finish NAME, or `corgi worker flows:app`."""

import sys
from pathlib import Path

import corgi

app = corgi.App("library")


def effect(name: str) -> str:
    with open("steps.log", "a") as ledger:
        print(name, file=ledger)
    return name


@app.job()
async def measure(page: str) -> int:
    return len(effect(page))


@app.job()
async def ingest(name: str, job: corgi.Context) -> str:
    await job.step("first", effect, f"{name}-first")
    sizes = await job.call_all("measure", measure, [f"{name}-page1", f"{name}-page2"])
    await job.sleep("settle", "5s")
    editor = await job.wait_for("approval", str, timeout="1d")
    await job.step("last", effect, f"{name}-last")
    return f"{name}: {sum(sizes)} letters, approved by {editor}"


if __name__ == "__main__":
    action, flow = sys.argv[1:]
    if action == "submit":
        Path(f"{flow}.id").write_text(ingest.sync.submit(flow).id)
    else:
        handle = ingest.sync.job(Path(f"{flow}.id").read_text())
        handle.send("approval", "ada")
        print(handle.result(timeout="30s"))
