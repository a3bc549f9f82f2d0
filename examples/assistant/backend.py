"""An assistant whose answers stream to a browser. Run these in this folder, and open http://127.0.0.1:8000:

    corgi dev
    corgi gateway --listen 127.0.0.1:7481 --allow-origin http://127.0.0.1:8000
    python backend.py
    corgi worker backend:app

Restart the gateway or kill the worker during an answer, and the page completes it.
This example trusts the name that a visitor enters. A real backend takes it from its own login session.
"""

import asyncio
import json
import sys
from collections.abc import AsyncIterator
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

import corgi

TOKENS, GROUP = "assistant-tokens", "web"  # a queue for each conversation, which its page reads
HISTORY = "assistant-history"  # a table with the questions of each conversation
REMEMBERED = 20  # questions
PAGE = Path(__file__).with_name("index.html")

app = corgi.App("assistant")


@dataclass
class Question:
    customer: str
    conversation: str
    text: str


@dataclass
class Prompt:
    question: Question
    earlier: list[str]


async def model(prompt: Prompt) -> AsyncIterator[str]:
    """Yield the tokens of an answer. Call a real model here."""
    for word in f"Question {len(prompt.earlier) + 1} was: {prompt.question.text}".split():
        await asyncio.sleep(0.2)
        yield f"{word} "


@app.job(key_rate="30/m", key_concurrency=4, timeout="5m")
async def generate(prompt: Prompt, job: corgi.Context) -> str:
    """Stream one answer. The key is the customer, so the limits apply to each customer."""
    mq, tokens = await app.client(), list[str]()
    async for token in model(prompt):
        # A later attempt starts again at position 0, and the page then replaces the answer.
        event = {"answer": job.id.partition("~")[0], "position": len(tokens), "text": token}
        await mq.publish(TOKENS, json.dumps(event), key=prompt.question.conversation)
        tokens.append(token)
    return "".join(tokens)


async def recall(conversation: str) -> list[str]:
    stored = await (await app.client()).get(HISTORY, conversation)
    return [] if stored is None or stored.value is None else list(json.loads(stored.value))


async def remember(conversation: str, questions: list[str]) -> None:
    await (await app.client()).publish(HISTORY, json.dumps(questions[-REMEMBERED:]), key=conversation)


@app.job()
async def reply(question: Question, job: corgi.Context) -> str:
    """Answer one question. The key is the conversation, so its next question waits for this one."""
    earlier = await job.step("recall", recall, question.conversation)
    # This job holds no worker while the customer is over the rate.
    answer = await job.call("generate", generate, Prompt(question, earlier), key=question.customer)
    await job.step("remember", remember, question.conversation, [*earlier, question.text])
    return answer


class Backend(ThreadingHTTPServer):
    def __init__(self, mq: Any, gateway: str, port: int) -> None:
        super().__init__(("127.0.0.1", port), Handler)
        self.mq = mq
        self.gateway = gateway
        mq.topics.create(TOKENS, kind="inboxes", exist_ok=True)
        mq.topics.create(HISTORY, kind="table", exist_ok=True)


class Handler(BaseHTTPRequestHandler):
    server: Backend

    def do_GET(self) -> None:
        self.respond("text/html; charset=utf-8", PAGE.read_bytes())

    def do_POST(self) -> None:
        url = urlsplit(self.path)
        fields = {name: values[0] for name, values in parse_qs(url.query).items()}
        if not {"customer", "chat"} <= fields.keys():
            self.send_error(400)
            return
        key = json.dumps([fields["customer"], fields["chat"]])  # no two customers share a conversation
        if url.path == "/open":
            token = self.server.mq.tokens.create(topic=TOKENS, key=key, group=GROUP, expires="1h")
            topic = f"{self.server.gateway}/v1/topics/{TOKENS}"
            access = {"topic": topic, "group": GROUP, "key": key, "token": token.secret}
            self.respond("application/json", json.dumps(access).encode())
        elif url.path == "/ask" and "text" in fields:
            job = reply.sync.submit(Question(fields["customer"], key, fields["text"]), key=key)
            self.respond("application/json", json.dumps({"id": job.id}).encode())
        else:
            self.send_error(400)

    def respond(self, content_type: str, body: bytes) -> None:
        self.send_response(200)
        self.send_header("Content-Type", content_type)
        self.end_headers()
        self.wfile.write(body)


if __name__ == "__main__":
    with corgi.connect_sync() as client, Backend(client, [*sys.argv, "http://127.0.0.1:7481"][1], 8000) as backend:
        print("http://127.0.0.1:8000")
        backend.serve_forever()
