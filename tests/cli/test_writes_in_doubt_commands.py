"""A command's exit code and message never present a write in doubt as a refusal (ADR 81)."""

import asyncio
import re

import pytest

import corgi
from corgi.base.errors import CorgiError
from corgi.cli.exit_codes import Exit
from corgi.cli.main import _report, main
from corgi.client.admin.nodes import Nodes
from corgi.testing.embedded import Broker


@pytest.mark.parametrize(
    ("code", "in_doubt", "reported", "exit_code"),
    [
        ("unreachable", False, "unreachable", Exit.UNREACHABLE),
        ("unreachable", True, "timeout", Exit.FAILURE),
        ("permission-denied", True, "outcome-unknown", Exit.FAILURE),
        ("no-quorum", True, "no-quorum", Exit.UNHEALTHY),
    ],
)
def test_error_of_a_request(capsys, code, in_doubt, reported, exit_code):
    assert _report(CorgiError(code, in_doubt=in_doubt), ["mirror"]) == exit_code
    assert f"[{reported}]" in capsys.readouterr().err


async def unreachable(*_, **__):
    raise CorgiError("unreachable")


async def exit_code_of(broker, *words):
    return await asyncio.to_thread(main, [*words, "--cluster", broker.servers])


@pytest.mark.long
async def test_outage_while_waiting_for_a_submitted_job(capsys, monkeypatch):
    monkeypatch.setattr(corgi.SubmittedJob, "status", unreachable)
    submit = "job", "submit", "t", "--value", "x", "--dedup-id", "once", "--wait", "0s"
    async with Broker(groups=1) as broker:
        await exit_code_of(broker, "topic", "create", "t", "--kind", "jobs", "--results", "1h")
        assert await exit_code_of(broker, *submit) == Exit.FAILURE
        assert re.search(r"was submitted.*\[timeout\]\nhint: .*corgi job result t/", capsys.readouterr().err)
        assert await exit_code_of(broker, *submit) == Exit.UNREACHABLE  # a duplicate stores nothing


@pytest.mark.long
async def test_outage_while_waiting_for_a_drain(capsys, monkeypatch):
    async with Broker(groups=1) as broker:
        monkeypatch.setattr(Nodes, "list", unreachable)
        assert await exit_code_of(broker, "node", "drain", "1", "--cancel") == Exit.FAILURE
    assert "[timeout]" in capsys.readouterr().err
