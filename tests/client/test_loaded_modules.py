"""The modules that a program loads at its start, which decide how long that takes."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.long

APP = """
import corgi

app = corgi.App("shop")

@app.job()
async def bill(number: int) -> int:
    return number

@app.job()
async def order(number: int, ctx: corgi.Context) -> int:
    return number
"""
COMMAND = """
from corgi.cli.main import main

sys.argv[1:] = ["topic", "list", "--cluster", sys.argv[1]]
assert main() == 0

import gc
from corgi.wire import client_session

assert gc.isenabled()
assert len(client_session._REPLIES._decoders) <= 10
"""


def loaded_by(program: str, *arguments: str) -> set[str]:
    text = f"import sys\n{program}\nprint(*sys.modules, file=sys.stderr)"
    done = subprocess.run([sys.executable, "-c", text, *arguments], capture_output=True, text=True, check=True)
    return set(done.stderr.split())


def ours(modules: set[str]) -> int:
    return sum(name.startswith("corgi.") for name in modules)


def test_defining_an_app_loads_no_client():
    loaded = loaded_by(APP)
    assert not loaded & {"importlib.metadata", "corgi.client.corgi", "corgi.client.transport.shell"}
    assert ours(loaded) <= 150


def test_listing_topics_loads_no_consumer(servers):
    loaded = loaded_by(COMMAND, servers)
    assert not loaded & {"corgi.client.consume.handlers.runner", "corgi.wire.session", "rich"}
    assert ours(loaded) <= 260
