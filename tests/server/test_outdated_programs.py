"""The programs of releases before 0.11.0 show their users the remedy when a node refuses them."""

import asyncio
import os
import sys

import httpx
import pytest
from release_sources import OUTDATED, RELEASES, run_program, source_of

from corgi.testing.embedded import Broker
from corgi.wire.session import OUTDATED_CLIENT
from effort import CAMPAIGN
from waiting import PATIENCE_S

pytestmark = [pytest.mark.long, pytest.mark.integration("git-history")]

CLIENT = """
import asyncio, sys
import corgi

async def main():
    async with corgi.connect(sys.argv[1]):
        pass

asyncio.run(main())
"""
WITH_GATEWAY = OUTDATED[2:]


@pytest.mark.parametrize("release", OUTDATED if CAMPAIGN else [OUTDATED[0], OUTDATED[-1]])
async def test_outdated_sdk_is_refused(tmp_path, caplog, release):
    async with Broker() as broker:
        done = await run_program(source_of(RELEASES[release][0], tmp_path), "-c", CLIENT, broker.servers)
    assert OUTDATED_CLIENT in done.stderr
    assert OUTDATED_CLIENT in caplog.text


@pytest.mark.parametrize("release", WITH_GATEWAY if CAMPAIGN else WITH_GATEWAY[-1:])
async def test_outdated_gateway_is_refused(tmp_path, release):
    source = source_of(RELEASES[release][0], tmp_path)
    async with Broker() as broker, httpx.AsyncClient(timeout=PATIENCE_S, trust_env=False) as http:
        command = sys.executable, "-m", "corgi", "gateway", "--cluster", broker.servers, "--listen", "127.0.0.1:0"
        environment = os.environ | {"PYTHONPATH": str(source)}
        gateway = await asyncio.create_subprocess_exec(*command, env=environment, stdout=asyncio.subprocess.PIPE)
        try:
            url = (await asyncio.wait_for(gateway.stdout.readline(), PATIENCE_S)).decode().strip()
            response = await http.get(f"{url}/v1/topics")
        finally:
            gateway.kill()
            await gateway.communicate()
    assert (response.status_code, response.json()["detail"]) == (501, OUTDATED_CLIENT)
