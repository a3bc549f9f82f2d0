"""``corgi job submit``, ``status``, ``result``, and ``cancel`` for submitted jobs."""

import asyncio
import base64
import json
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import pytest

import corgi
from corgi.cli.exit_codes import Exit
from corgi.cli.main import main
from corgi.testing.embedded import Broker
from results_support import TOPIC, working
from waiting import PATIENCE_S

pytestmark = pytest.mark.long
HOSTILE = b"\x1b[2J\xff\nstate:    dead\r\xc2\x9b"
WAIT = "--wait", f"{PATIENCE_S}s"
Shell = Callable[..., Awaitable[tuple[int, bytes, bytes]]]


@pytest.fixture
async def mq(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[corgi.Corgi]:
    async with Broker(groups=1) as broker, corgi.connect(broker.servers) as mq:
        monkeypatch.setenv("CORGI_CLUSTER", broker.servers)
        assert await asyncio.to_thread(main, ["topic", "create", TOPIC, "--kind", "jobs", "--results", "1h"]) == Exit.OK
        yield mq


@pytest.fixture
def job(mq: corgi.Corgi, capsysbinary: pytest.CaptureFixture[bytes]) -> Shell:
    async def run(*words: str) -> tuple[int, bytes, bytes]:
        capsysbinary.readouterr()
        return await asyncio.to_thread(main, ["job", *words]), *capsysbinary.readouterr()

    return run


async def echo(message: corgi.Delivered[bytes]) -> bytes:
    if message.value == b"bad":
        message.reject("\x1b[2Jno")
    return message.value


async def test_unique_name_returns_the_unfinished_job(job: Shell) -> None:
    submit = "submit", TOPIC, "--value", "x", "--unique", "sync", "-o", "json"
    first, again = [json.loads((await job(*submit))[1]) for _ in range(2)]
    assert again == first | {"duplicate": True}


async def test_commands_find_a_job_by_name(job: Shell) -> None:
    by_name = f"{TOPIC}~name=order 1"
    first, again = [
        json.loads((await job("submit", TOPIC, "--value", "x", "--name", "order 1", "-o", "json"))[1]) for _ in range(2)
    ]
    assert again == first | {"duplicate": True}
    for value in "12":
        assert (await job("send", by_name, "answer", "--value", value, "--dedup-id", "event"))[0] == Exit.OK
    assert (await job("cancel", by_name))[0] == Exit.OK
    status = json.loads((await job("status", by_name, "-o", "json"))[1])
    assert (status["state"], len(status["steps"])) == ("cancelled", 1)


async def test_exit_codes_follow_the_state(job: Shell) -> None:
    submit = "submit", TOPIC, "--value", "x", "--dedup-id", "once"
    code, out, _ = await job(*submit)
    id_ = out.decode().strip()
    assert code == Exit.OK
    assert json.loads((await job(*submit, "-o", "json"))[1]) == {"id": id_, "duplicate": True}
    assert (await job("status", id_))[:2] == (Exit.UNFINISHED, f"job:      {id_}\nstate:    ready\n".encode())
    assert (await job("result", id_, "--wait", "10ms"))[:2] == (Exit.UNFINISHED, b"")
    assert [(await job("cancel", id_))[0] for _ in range(2)] == [Exit.OK, Exit.FAILURE]
    code, out, err = await job("result", id_, *WAIT)
    assert (code, out, b"cancelled" in err) == (Exit.NO_RESULT, b"", True)


async def test_results_are_exact_in_pipes_and_harmless_as_text(
    mq: corgi.Corgi, job: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "value").write_bytes(HOSTILE)
    async with working(mq, echo, session_timeout=PATIENCE_S):
        code, out, err = await job("submit", TOPIC, str(tmp_path / "value"), *WAIT)
        assert (code, out) == (Exit.OK, HOSTILE)
        id_ = err.decode().split()[2]
        code, out, err = await job("submit", TOPIC, "--value", "bad", *WAIT)
        assert (code, out, b"dead, Rejected: \\x1b[2Jno" in err) == (Exit.NO_RESULT, b"", True)
        batch = await mq.submit_batch(TOPIC, [b"a", b"bad"])
        assert (await job("result", batch.id, *WAIT))[:2] == (Exit.OK, b"1 of 2 succeeded\n")
    assert json.loads((await job("status", batch.id, "-o", "json"))[1])["failed"] == {"1": "dead"}
    assert base64.b64decode(json.loads((await job("status", id_, "-o", "json"))[1])["result_base64"]) == HOSTILE
    assert (await job("status", id_))[1].splitlines()[2:] == [rb"result:   \x1b[2J\xff\nstate:    dead\x0d\x9b"]
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    assert (await job("result", id_))[1] == b"\\x1b[2J\\xff\nstate:    dead\\x0d\\x9b\n"


async def test_progress_is_shown(mq: corgi.Corgi, job: Shell) -> None:
    finish = asyncio.Event()

    async def handle(message: corgi.Delivered[bytes]) -> None:
        message.progress({"at": "\x9b2J"})
        await finish.wait()

    submitted = await mq.submit(TOPIC, b"x")
    async with working(mq, handle, session_timeout=PATIENCE_S):
        async for status in submitted.follow(PATIENCE_S):
            if status.progress:
                break
        code, out, _ = await job("status", submitted.id)
        finish.set()
        assert (code, out.splitlines()[2]) == (Exit.UNFINISHED, rb'progress: {"at": "\x9b2J"}')
        assert (await job("result", submitted.id, *WAIT))[:2] == (Exit.OK, b"")


async def test_invalid_arguments_submit_nothing(mq: corgi.Corgi, job: Shell, tmp_path: Path) -> None:
    for words in (
        ("submit", TOPIC, "--value", "x", "--wait", "soon"),
        ("submit", TOPIC, __file__, "--value", "x"),
        ("submit", TOPIC, str(tmp_path / "missing")),
        ("status", f"{TOPIC}/0@0"),
        ("cancel", f"{TOPIC}/0@0"),
    ):
        assert (await job(*words))[0] == Exit.USAGE, words
    assert [message async for message in mq.replay(TOPIC)] == []
