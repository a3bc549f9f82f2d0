"""The code in the guides runs.

The first code block of a guide is a complete Python program. It is saved as a file and run twice against one broker.
The remaining Python blocks then run in order as one program, in which ``asyncio``, ``corgi`` and a connected client
``mq`` exist and ``await`` is allowed at the top level.

The first run is anonymous. Everything after it runs as a user whose roles cover only the names that the page's code
spells out, and the broker's audit must find nothing else that it would deny.

A block that starts with a path in a comment, such as ``# shop/tasks.py``, is a file of a project. It is left to the
test of its page.

Two comments in a page control the test:

- ``<!-- not run -->`` on the line before a block skips the block. The first block cannot be skipped.
- ``<!-- prints: TEXT -->`` anywhere requires TEXT in the output of the page.
"""

import ast
import asyncio
import gc
import inspect
import re
import runpy
import shlex
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from typing import Any

import pytest

import corgi
from corgi.base.auth.security import Security
from corgi.client.blocking.loop_thread import LoopThread
from corgi.core.state.metadata.topics import family_anchor
from corgi.testing.embedded import Broker
from waiting import PATIENCE_S

pytestmark = pytest.mark.long

ROOT = Path(__file__).resolve().parents[2]
GUIDES = sorted((ROOT / "docs" / "guides").glob("*.md"))
BLOCK = re.compile(r"^(?P<skip><!-- not run -->\n)?```(?P<language>\w*)\n(?P<code>.*?)^```$", re.MULTILINE | re.DOTALL)
FILE = re.compile(r"# ([\w/]+\.py)\n")
PRINTS = re.compile(r"<!-- prints: (.*?) -->")
DEFAULT_CONNECT = re.compile(r"\b(connect|connect_sync)\(\)")
NAME = re.compile(r'"([A-Za-z][\w.-]*)"')
GRANTED = re.compile(r"^corgi user grant .*--consume ([\w.-]+)$", re.MULTILINE)
APP = re.compile(r'corgi\.App\("(\w+)"')
CREATED = re.compile(r'topics\.create\(\s*"([\w-]+)"')
FRAMEWORKS = {"celery", "django", "dramatiq", "taskiq"}  # their topics start with their name
OWN_PROCESS = {
    *FRAMEWORKS,
    "database",
    "faststream",
    "outbox",
    "prepared-outbox",
}  # they change global state, or keep a connection pool open
TIMEOUT = re.compile(r'\b((?:publish_)?timeout)=(?:"\d+s"|\d+\b)')
ADMINISTRATION = {"ListNodes", "AlterTopic", "DeleteTopic", "DeleteRecords", "DeleteGroup", "ListDenials"}


@contextmanager
def running_broker(**options: Any) -> Iterator[Broker]:
    """A broker on its own thread, so that blocking code in a page cannot stall it."""
    thread = LoopThread()
    running = Broker(kafka=True, **options)
    running._security = Security(native="audit", kafka="off")
    try:
        thread.call(running.start)
        yield running
        thread.call(running.stop)
    finally:
        thread.close()


@pytest.fixture
def broker() -> Iterator[Broker]:
    with running_broker() as running:
        yield running


def retarget(code: str, broker: Broker, login: str = "") -> str:
    """Replace the addresses of ``corgi dev`` with those of the test's broker. ``login`` is USER:PASSWORD@ or empty."""
    code = DEFAULT_CONNECT.sub(rf"\1({f'corgi://{login}{broker.servers}'!r})", code)
    code = TIMEOUT.sub(rf"\1={PATIENCE_S}", code)
    servers = r"(corgi://)?127\.0\.0\.1:745\d(,127\.0\.0\.1:745\d)*"
    code = re.sub(servers, lambda found: f"{'corgi://' if login or found[1] else ''}{login}{broker.servers}", code)
    return re.sub(r"(127\.0\.0\.1|localhost):9092", broker.kafka_servers, code)


async def add_user(broker: Broker, page: Path, code: str) -> str:
    """Add a user with roles for the names in the code, except for retry and dead-letter topics. Return its login."""
    names = sorted({name for name in NAME.findall(code) if not re.search(r"\.(dead|retry)\.", name)})
    names += [f"{page.stem}*", "workers"] if page.stem in FRAMEWORKS else []
    names += [one for app in APP.findall(code) for one in (f"{app}.*", "workers")]
    names += GRANTED.findall(page.read_text(encoding="utf-8"))  # the page asks for these rights
    async with corgi.connect(broker.servers) as mq:
        await mq.users.add("reader", password="pw", publish=names, consume=names, groups=names, transactional_ids=names)
    return "reader:pw@"


async def run_file(path: Path, *arguments: str) -> str:
    """Run a program in a new interpreter and return its output."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, path, *arguments, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE
    )
    try:
        async with asyncio.timeout(PATIENCE_S):
            output, errors = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    assert process.returncode == 0, errors.decode()
    assert errors.count(b"Traceback") == errors.count(b"raised an exception in attempt"), errors.decode()
    return output.decode()


async def run_blocks(page: Path, blocks: list[re.Match[str]], mq: corgi.Corgi, broker: Broker, login: str = "") -> None:
    """Run the blocks after a page's first one."""
    scope: dict[str, Any] = {"__name__": "guide", "asyncio": asyncio, "corgi": corgi, "mq": mq}
    for block in blocks:
        if block["language"] == "python" and not block["skip"] and not FILE.match(block["code"]):
            code = "\n" * block.string.count("\n", 0, block.start("code")) + retarget(block["code"], broker, login)
            compiled = compile(code, str(page), "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)
            if inspect.isawaitable(result := eval(compiled, scope)):  # noqa: S307 - our own document
                await result


@pytest.mark.parametrize("page", GUIDES, ids=lambda page: page.stem)
async def test_the_code_of_a_guide_runs(page, broker, tmp_path, monkeypatch, capsys, caplog) -> None:
    text = page.read_text(encoding="utf-8")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CORGI_CLUSTER", broker.servers)
    first, *others = BLOCK.finditer(text)
    assert (first["language"], first["skip"]) == ("python", None), "a guide starts with a complete Python program"
    program = tmp_path / "first_block.py"
    program.write_text(retarget(first["code"], broker), encoding="utf-8")
    output = await run_file(program)

    python = "".join(block["code"] for block in (first, *others) if block["language"] == "python")
    login = await add_user(broker, page, python)
    monkeypatch.setenv("CORGI_CLUSTER", f"corgi://{login}{broker.servers}")
    program.write_text(retarget(first["code"], broker, login), encoding="utf-8")
    if page.stem in OWN_PROCESS:
        output += await run_file(program)
    else:  # the first run has shown that it works in a new interpreter
        await asyncio.to_thread(runpy.run_path, str(program), run_name="__main__")
        gc.collect()  # a leak must fail this test, not a later one
        assert not [
            record for record in caplog.records if record.exc_info and not record.msg.startswith("the handler of")
        ]
    async with corgi.connect() as mq:
        await run_blocks(page, others, mq, broker, login)
        denials = [one for one in await mq.users.denials() if one.user == "reader"]
    assert {(one.request, one.name) for one in denials if one.request not in ADMINISTRATION} == set()
    output += capsys.readouterr().out
    assert not [expected for expected in PRINTS.findall(text) if expected not in output], output


def with_other_names(text: str, groups: int, *, together: bool) -> str:
    """Rename a page's topics, so that all begin in one Paxos group, or each in another."""
    for position, name in enumerate(dict.fromkeys(CREATED.findall(text))):
        wanted = 0 if together else position % groups
        candidates = (f"{name}{number}" for number in count())
        new = next(one for one in candidates if family_anchor(one, groups) % groups == wanted)
        text = re.sub(rf'(?<=["/])(?<!kind="){re.escape(name)}(?=["./])', new, text)
        text = re.sub(rf"(<!-- prints: .*?)\b{re.escape(name)}(?=[./@])", rf"\g<1>{new}", text)
    return text


@pytest.mark.extended
@pytest.mark.parametrize(
    ("groups", "added", "together"),
    [(8, 0, True), (8, 0, False), (2, 5, False)],
    ids=["names that hash alike", "names that hash apart", "a cluster that has grown"],
)
@pytest.mark.parametrize("page", [page for page in GUIDES if page.stem not in OWN_PROCESS], ids=lambda page: page.stem)
async def test_guide_holds_for_any_placement(page, groups, added, together, tmp_path, monkeypatch, capsys, caplog):
    text = with_other_names(page.read_text(encoding="utf-8"), groups + added, together=together)
    first, *others = BLOCK.finditer(text)
    monkeypatch.chdir(tmp_path)
    with running_broker(groups=groups) as broker:
        monkeypatch.setenv("CORGI_CLUSTER", broker.servers)
        program = tmp_path / "first_block.py"
        program.write_text(retarget(first["code"], broker), encoding="utf-8")
        async with corgi.connect() as mq:
            if added:
                await mq.nodes.set_groups(groups + added)
            for _ in range(2):
                await asyncio.to_thread(runpy.run_path, str(program), run_name="__main__")
            await run_blocks(page, others, mq, broker)
    output = capsys.readouterr().out
    assert not [expected for expected in PRINTS.findall(text) if expected not in output], output
    assert not re.search("happen to share|not to that of their key", caplog.text)


async def test_django_guide_project_runs_its_task(
    broker: Broker, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    page = ROOT / "docs/guides/django.md"
    blocks = list(BLOCK.finditer(page.read_text(encoding="utf-8")))
    login = await add_user(broker, page, '"corgi-outbox.django-stored-outbox"')
    for block in blocks:
        if file := FILE.match(block["code"]):
            (tmp_path / file[1]).parent.mkdir()
            (tmp_path / file[1]).write_text(retarget(block["code"], broker, login), encoding="utf-8")
    manage = "from django.core.management import execute_from_command_line\nexecute_from_command_line()\n"
    (tmp_path / "manage.py").write_text(manage, encoding="utf-8")
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "mysite.settings")
    (commands,) = (block["code"].splitlines() for block in blocks if block["language"] == "sh")
    monkeypatch.chdir(tmp_path)
    _, enqueued, worked = [await run_file(tmp_path / "manage.py", *shlex.split(command)[2:]) for command in commands]
    assert (enqueued.split()[-1], worked) == ("READY", "Sending the receipt of order 42\n")
    async with corgi.connect(broker.servers) as mq:
        assert not [
            one for one in await mq.users.denials() if one.user == "reader" and one.request not in ADMINISTRATION
        ]
