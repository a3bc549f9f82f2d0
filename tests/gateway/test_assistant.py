"""The assistant example, also in a real browser."""

import asyncio
import contextlib
import threading

import pytest
from browser_support import browser_page
from examples.assistant import backend as example
from gateway_support import gateway_for, http_client
from playwright.async_api import expect

import corgi
from waiting import PATIENCE_S, eventually

pytestmark = pytest.mark.long

MARKUP = "<img src=x onerror=undefined.x>"


@contextlib.asynccontextmanager
async def assistant():
    """Run a node, a worker and the backend, and yield a client and the backend."""
    async with corgi.embedded() as mq, contextlib.AsyncExitStack() as stack:
        client = await asyncio.to_thread(corgi.connect_sync, mq.servers)
        stack.push_async_callback(asyncio.to_thread, client.close)
        backend = stack.enter_context(await asyncio.to_thread(example.Backend, client, "", 0))
        threading.Thread(target=backend.serve_forever).start()
        stack.push_async_callback(asyncio.to_thread, backend.shutdown)
        await example.app.run(mq, until_idle=True)
        stop = asyncio.Event()
        worker = asyncio.create_task(example.app.run(mq, stop=stop))
        stack.push_async_callback(asyncio.wait_for, worker, PATIENCE_S)
        stack.callback(stop.set)
        yield mq, backend


async def test_conversation_is_answered_in_order_beside_a_waiting_customer():
    async def ask(customer, text):
        fields = {"customer": customer, "chat": "1", "text": text}
        return example.reply.job((await http.post("/ask", params=fields)).json()["id"])

    async with assistant() as (mq, backend), http_client(f"http://127.0.0.1:{backend.server_port}") as http:
        assert (await mq.queues.controls(example.generate.topic, group="workers")).key_rate
        await mq.queues.pause(example.generate.topic, group="workers", key="ben")  # as if he were over his rate
        waiting, first, second = await ask("ben", "me"), await ask("ada", "one"), await ask("ada", "two")
        assert [await job.result() for job in (first, second)] == ["Question 1 was: one ", "Question 2 was: two "]
        assert (await waiting.status()).state == "waiting"


@pytest.mark.integration("chromium")
async def test_answer_resumes_after_a_reconnect_and_a_failed_attempt(monkeypatch):
    may_continue, may_fail, attempts = asyncio.Event(), asyncio.Event(), []

    async def model(prompt):
        attempts.append(prompt)
        if len(attempts) > 1:
            yield MARKUP
            return
        yield "one "
        await may_continue.wait()
        yield "two "
        yield "three"
        await may_fail.wait()
        raise ConnectionError("the model is gone")

    async def are_all_published():
        return sum((await mq.topics.offsets(example.TOKENS)).values()) == 3

    monkeypatch.setattr(example, "model", model)
    async with assistant() as (mq, backend), browser_page() as page:
        origin = f"http://127.0.0.1:{backend.server_port}"
        answers = page.get_by_role("listitem")
        await page.route("**/settle", lambda route: route.fulfill(headers={"access-control-allow-origin": origin}))
        async with gateway_for(mq.servers, allowed_origins=(origin,)) as (running, _):
            backend.gateway = running.url
            await page.goto(origin)
            await page.get_by_label("Your name").fill("ada")
            await page.get_by_role("button", name="Start a conversation").click()
            await page.get_by_label("Question").fill("count")
            await page.get_by_role("button", name="Ask").click()
            await expect(answers).to_have_text(["one"], timeout=30_000)  # its acknowledgement is lost

        await page.unroute("**/settle")
        may_continue.set()
        await eventually(are_all_published)
        async with gateway_for(mq.servers, allowed_origins=(origin,), port=int(running.url.rpartition(":")[2])):
            await expect(answers).to_have_text(["one two three"], timeout=30_000)
            may_fail.set()
            await expect(answers).to_have_text([MARKUP], timeout=30_000)
