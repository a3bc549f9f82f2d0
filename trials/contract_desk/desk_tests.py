"""The application's own tests, with Corgi's fixture."""

import asyncio
import os
import tempfile

import httpx
import pytest
from rig import free_port

os.environ["CORGI_CLUSTER"] = f"127.0.0.1:{free_port()}"  # nothing may need it
os.environ["DESK_DATABASE"] = f"sqlite+aiosqlite:///{tempfile.mkdtemp()}/desk.sqlite"
os.environ["DESK_MODEL"] = "http://model.invalid"

import desk
from sqlmodel import SQLModel

CONTRACT = desk.Contract(name="lease", customer="a", pages=["one"])


@pytest.fixture(autouse=True)
def mocked_model(monkeypatch):
    transport = httpx.MockTransport(lambda request: httpx.Response(200, json=request.url.params["prompt"].upper()))
    monkeypatch.setattr(desk, "model", httpx.AsyncClient(transport=transport, base_url="http://model.invalid"))


async def create_tables():
    await desk.engine.dispose()
    async with desk.engine.begin() as connection:
        await connection.run_sync(SQLModel.metadata.drop_all)
        await connection.run_sync(SQLModel.metadata.create_all)


@pytest.mark.asyncio
async def test_late_lawyer(corgi_embedded):
    await create_tables()
    async with desk.lifespan(desk.web):
        await desk.account.submit(desk.Account(customer="a"), name="a")
        job = await desk.review.submit(CONTRACT)
        await corgi_embedded.advance(desk.app, "2h")
        assert await job.result("5s") == "LEASE late None ONE"


@pytest.mark.asyncio
async def test_upload(corgi_embedded):
    await create_tables()
    async with desk.lifespan(desk.web):
        await desk.account.submit(desk.Account(customer="a"), name="a")
        job = desk.review.job(await asyncio.create_task(desk.upload(CONTRACT)))
        await desk.approve("lease")
        await corgi_embedded.run_until_idle(desk.app)
        assert await job.result("5s") == "LEASE yes ada ONE"
