"""The ``corgi`` command, and the start of programs."""

import subprocess
import sys

import corgi
from operations.bench import Bench, case
from operations.calls import SMALL


@case(20_000)
async def command(b: Bench, mq: corgi.Corgi, n: int) -> None:
    await mq.topics.create("plain")
    await mq.topics.create("jobs", kind="jobs")
    await mq.topics.create("tasks", kind="tasks")
    lines = SMALL + b"\n"
    b.command_row("corgi version", "version")
    b.command_row("corgi status", "status")
    b.command_row("corgi job submit", "job", "submit", "tasks", "--value", "1")
    b.command_row("corgi pub", "pub", "plain", input=lines * n, count=n)
    b.command_row("corgi pub --delay", "pub", "jobs", "--delay", "1h", input=lines * (n // 10), count=n // 10)
    b.command_row("corgi pub --dedup-id", "pub", "jobs", "--dedup-id", "a", input=lines * (n // 10), count=n // 10)
    reading = ["sub", "plain", "--start", "earliest", "--count", n]
    b.command_row("corgi sub", *reading, count=n)
    b.command_row("corgi sub -o json", *reading, "-o", "json", count=n)
    b.command_row("corgi sub --group", *reading, "--group", "watchers", count=n)


@case(20)
async def start(b: Bench, mq: corgi.Corgi, n: int) -> None:
    for name, code in {
        "python": "pass",
        "import corgi": "import corgi",
        "corgi.App": "import corgi; corgi.App('a')",
    }.items():
        with b.row(f"start: {name} /call", 3):
            for _ in range(3):
                subprocess.run([sys.executable, "-c", code], check=True)
    functions = "".join(f"@app.job()\nasync def f{i}(n: int) -> int:\n    return n\n" for i in range(n))
    (b.folder / "many.py").write_text(f"import corgi\napp = corgi.App('many')\n{functions}")
    b.command_row("start: corgi app apply, per function", "app", "apply", "many:app", cwd=b.folder, count=n)
    with b.row("start: worker until a result /call", 1):
        worker = subprocess.Popen([b.options.corgi, "worker", "many:app"], cwd=b.folder, stderr=subprocess.DEVNULL)
        try:
            await (await mq.submit(f"many.f{n - 1}", b"1")).result()
        finally:
            worker.terminate()
            worker.wait(60)
