"""A flow's steps, and sending it a value, in the commands, the HTTP API and the console."""

import asyncio
import html
import json
from urllib.parse import quote

import pytest
from console_support import link
from gateway_support import embedded_site, problem

import corgi
from corgi.cli.exit_codes import Exit
from corgi.cli.main import main
from waiting import eventually

pytestmark = pytest.mark.long

MARKUP = "<script>alert(1)</script>[bold]&a=b#"
CHILDREN, FAILING = 120, 117


def shop():
    app = corgi.App("shop")

    @app.job()
    async def price(number: int) -> str:
        if number == FAILING:
            raise corgi.FinalError(f"\x1b[2J{MARKUP}")
        return "secret"

    @app.job()
    async def order(job: corgi.Context) -> dict[str, int]:
        await job.step("stored", lambda: "secret", returns=str)
        await job.call_all(MARKUP, price, range(CHILDREN), return_failures=True)
        return await job.wait_for("approval", dict[str, int], timeout="7d")

    return app


@pytest.fixture
async def flow():
    """Yield a site with a worker, and a job that waits for its approval."""

    async def awaits_approval():
        status = await job.status()
        return status.state == "waiting" and status.steps[-1].name == "approval"

    async with embedded_site() as site:
        app, stop = shop(), asyncio.Event()
        await app.run(site.mq, until_idle=True)
        worker = asyncio.create_task(app.run(site.mq, stop=stop))
        job = await site.mq.submit("shop.order", None)
        await eventually(awaits_approval)
        yield site, job
        stop.set()
        await worker


async def test_commands_list_steps_and_send_a_value(flow, capsys):
    async def command(*words):
        code = await asyncio.to_thread(main, ["job", *words, "--cluster", site.mq.servers])
        return code, *capsys.readouterr()

    site, job = flow
    failed = (await job.status()).steps[1].children[FAILING]
    code, table, _ = await command("status", job.id)
    assert code == Exit.UNFINISHED
    assert all(text in table for text in ("state:    waiting", MARKUP, failed.id, "and 100 more", "until 20"))
    assert "\x1b" not in table
    document = json.loads((await command("status", job.id, "-o", "json"))[1])
    assert document["steps"] == (await site.http.get("/v1/job", params={"id": job.id})).json()["steps"]

    for value in ("yes", "NaN", "[" * 100_000, '"\udcff"'):
        code, _, error = await command("send", job.id, "approval", "--value", value)
        assert (code, "must be JSON" in error) == (Exit.USAGE, True)
    for _ in range(2):
        assert (await command("send", job.id, "approval", "--value", '{"cents": 5}'))[0] == Exit.OK
    assert await job.result() == b'{"cents":5}'
    code, _, error = await command("send", job.id, "approval", "--value", "1")
    assert (code != Exit.OK, "has already ended" in error) == (True, True)


async def test_http_lists_steps_and_sends_a_value(flow):
    def send(name, value):
        return site.http.post("/v1/job/values", params={"id": job.id}, json={"name": name, "value": value})

    site, job = flow
    response = await site.http.get("/v1/job", params={"id": job.id})
    assert "secret" not in response.text
    document = response.json()
    assert (document["state"], document["ended"]) == ("waiting", False)
    stored, call, wait = document["steps"]
    assert [step["state"] for step in (stored, call, wait)] == ["succeeded", "failed", "waiting"]
    assert stored["started"] <= stored["ended"] < wait["due"]
    assert [at for at, child in enumerate(call["children"]) if child["state"] != "succeeded"] == [FAILING]
    assert "steps" not in (await site.http.get("/v1/job", params={"id": call["children"][0]["id"]})).json()
    schemas = (await site.http.get("/openapi.json")).json()["components"]["schemas"]
    assert (set(schemas["JobStep"]["properties"]), set(schemas["JobChild"]["properties"])) == (
        set(call),
        set(call["children"][0]),
    )

    assert [(await send("other", None)).status_code for _ in range(2)] == [204, 204]
    assert (await send("other", 1)).status_code == 204, "the name may turn out to be a mailbox"
    assert problem(await send("\n", 1)) == (400, "invalid-argument")
    assert problem(await send("large", "x" * 2**19)) == (413, "record-too-large")
    assert (await send("approval", {"cents": 5})).status_code == 204
    assert await job.result() == b'{"cents":5}'
    assert problem(await send("late", 1)) == (409, "job-over")


async def test_console_pages_through_children_and_escapes_names(flow):
    site, job = flow
    children = (await job.status()).steps[1].children
    page = (await site.http.get("/job", params={"id": job.id})).text
    assert "Waiting" in page
    assert "<script>alert" not in page
    assert page.count(html.escape(MARKUP)) == 2  # the call's name, and its child's error
    assert page.count("<tr>") == 1 + 3 + 5
    assert "Dead" in (await site.http.get(link(page, quote(children[FAILING].id, safe="")))).text

    page = (await site.http.get(link(page, "step="))).text
    assert page.count("<tr>") == 1 + 1 + 50
    page = (await site.http.get(link(page, "skip=50"))).text
    assert link(page, quote(children[50].id, safe=""))
