"""The first example of each installation's guide, read from the page and run to its result.

Each function takes an installation and the address of an empty cluster.
"""

import json
import re
import shlex
import textwrap
import urllib.request
from collections.abc import Callable

import pytest
from install_support import Installation

import corgi
from backup.backup_support import S3_CREDENTIALS, s3_server
from distribution_support import ROOT
from schema_support import fake_registry, order
from waiting import PATIENCE_S, eventually_sync

BLOCK = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
DEFAULT_ADDRESS = re.compile(r"[\w.-]+:7450\b")


def blocks(page: str, language: str, heading: str = "") -> list[str]:
    """Return the code blocks of a page, from ``heading`` on."""
    text = (ROOT / page).read_text(encoding="utf-8")
    return [code for found, code in BLOCK.findall(text[text.index(heading) :]) if found == language]


def save_first_program(installation: Installation, servers: str, page: str, name: str) -> None:
    installation.variables["CORGI_CLUSTER"] = servers
    installation.write(name, DEFAULT_ADDRESS.sub(servers, blocks(page, "python")[0]))


def commands(block: str) -> list[list[str]]:
    return [shlex.split(line, comments=True) for line in block.splitlines()]


def sdk(installation: Installation, servers: str) -> None:
    save_first_program(installation, servers, "README.md", "kitchen.py")
    work, submit = commands(blocks("README.md", "sh", "## Run a job queue")[0])
    with installation.start("python", "-m", *work):  # the light client has no script
        assert installation.run(*submit) == "2 coffees, ready\n"


def dev_cluster(installation: Installation) -> None:
    """Run the README's example on the installation's own `corgi dev`, and open its console."""
    options = ("--nodes", "1", "--port", "0", "--kafka-port", "0", "--output", "json")
    with installation.start("corgi", "dev", *options) as dev:
        try:
            addresses = json.loads(dev.wait_for_line('"native"'))
            sdk(installation, addresses["native"])
            with urllib.request.urlopen(addresses["console"], timeout=PATIENCE_S) as page:
                assert b"<html" in page.read()
        finally:
            dev.stop()  # it stops the node, too


def celery(installation: Installation, servers: str) -> None:
    page = "docs/guides/celery.md"
    save_first_program(installation, servers, page, "tasks.py")
    work, send = commands(blocks(page, "sh")[0])
    task_id, state = installation.run(*send).split()
    assert state == "PENDING"
    with installation.start(*work, "--concurrency", "1"):
        wait = f"import tasks; print(tasks.app.AsyncResult({task_id!r}).get({PATIENCE_S}))"
        assert installation.run("python", "-c", wait) == "5\n"


def django(installation: Installation, servers: str) -> None:
    page = "docs/guides/django.md"
    for code in blocks(page, "python")[:2]:
        name = code.splitlines()[0].removeprefix("# ")
        installation.write(name, DEFAULT_ADDRESS.sub(servers, code))
    installation.write("manage.py", "from django.core import management\nmanagement.execute_from_command_line()\n")
    installation.variables["DJANGO_SETTINGS_MODULE"] = "mysite.settings"
    migrate, enqueue, work = commands(blocks(page, "sh")[0])
    installation.run(*migrate)
    assert installation.run(*enqueue).split()[-1] == "READY"
    assert installation.run(*work) == "Sending the receipt of order 42\n"


def dramatiq(installation: Installation, servers: str) -> None:
    save_first_program(installation, servers, "docs/guides/dramatiq.md", "actors.py")
    installation.run("python", "actors.py")
    with installation.start("dramatiq", "actors", "--processes", "1") as worker:
        worker.wait_for_line("Hello, Ada")


def taskiq(installation: Installation, servers: str) -> None:
    save_first_program(installation, servers, "docs/guides/taskiq.md", "tasks.py")
    installation.run("python", "tasks.py")
    with (
        installation.start("taskiq", "worker", "tasks:broker", "--workers", "1"),
        corgi.connect_sync(servers) as mq,
    ):
        eventually_sync(lambda: "taskiq-results" in [topic.name for topic in mq.topics.list()])
        eventually_sync(lambda: any(b"Hello, Ada" in result.value for result in mq.replay("taskiq-results")))


def sqlalchemy(installation: Installation, servers: str) -> None:
    save_first_program(installation, servers, "docs/guides/database.md", "example.py")
    assert installation.run("python", "example.py") == "handled: 1\n"


def otel(installation: Installation, servers: str) -> None:
    """The example is a fragment that needs a connected client."""
    fragment = blocks("docs/guides/traces.md", "python", "## OpenTelemetry")[0]
    body = (
        f"mq = await corgi.connect({servers!r})\n"
        "await mq.topics.create('tables', queues=True)\n"
        f"{fragment}"
        "await mq.run(handler, 'tables', group='kitchen')\n"
    )
    program = f"import asyncio, corgi\nasync def main():\n{textwrap.indent(body, '    ')}asyncio.run(main())\n"
    installation.write("example.py", program)
    with installation.start("python", "example.py") as worker:
        worker.wait_for_line("cooking b'soup'")


def s3(installation: Installation, servers: str) -> None:
    block = blocks("docs/guides/operations/backups.md", "text")[0]
    [backup] = [words for words in commands(block.replace("s3://bucket/", "s3://backups/")) if "s3://" in words[-1]]
    with pytest.MonkeyPatch.context() as patch:
        for name, value in S3_CREDENTIALS.items():
            patch.setenv(name, value)
        with s3_server(installation.folder / "s3") as endpoint:
            installation.variables |= {"CORGI_CLUSTER": servers, "AWS_ENDPOINT_URL": endpoint}
            installation.run(*backup, "--max-pause", "2000")
            installation.run("corgi", "backup", "verify", backup[-1])


def schemas(installation: Installation, servers: str) -> None:
    block = blocks("docs/guides/schemas.md", "sh", "## Show decoded messages")[0]
    installation.variables["CORGI_CLUSTER"] = servers
    with corgi.connect_sync(servers) as mq, fake_registry() as registry:
        mq.topics.create("orders")
        mq.publish("orders", order("ada", 2))
        _, subscribe, _ = commands(block.replace("http://localhost:8081", registry.url))
        assert '"tickets":2' in installation.run(*subscribe, "--count", "1")


OF_EXTRA: dict[str, Callable[[Installation, str], None]] = {
    example.__name__: example for example in (celery, django, dramatiq, otel, s3, schemas, sqlalchemy, taskiq)
}
