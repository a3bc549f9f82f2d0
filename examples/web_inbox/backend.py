"""A web page on which each user follows their own queue. Run these, and open http://127.0.0.1:8000 in two windows:

    corgi dev
    corgi gateway --listen 127.0.0.1:7481 --allow-origin http://127.0.0.1:8000
    python backend.py

This example trusts the name that a visitor enters. A real backend takes it from its own login session.
"""

import json
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

import corgi

TOPIC, GROUP = "inbox", "web"
PAGE = Path(__file__).with_name("index.html")


class Backend(ThreadingHTTPServer):
    def __init__(self, mq: Any, gateway: str, port: int) -> None:
        super().__init__(("127.0.0.1", port), Handler)
        self.mq = mq
        self.gateway = gateway
        mq.topics.create(TOPIC, kind="inboxes", partitions=8, exist_ok=True)


class Handler(BaseHTTPRequestHandler):
    server: Backend

    def do_GET(self) -> None:
        self.reply("text/html; charset=utf-8", PAGE.read_bytes())

    def do_POST(self) -> None:
        url, mq = urlsplit(self.path), self.server.mq
        fields = {name: values[0] for name, values in parse_qs(url.query).items()}
        if url.path == "/login" and "user" in fields:
            token = mq.tokens.create(topic=TOPIC, key=fields["user"], group=GROUP, expires="1h")
            answer = {"topic": f"{self.server.gateway}/v1/topics/{TOPIC}", "group": GROUP, "token": token.secret}
            self.reply("application/json", json.dumps(answer).encode())
        elif url.path == "/send" and {"to", "text"} <= fields.keys():
            mq.publish(TOPIC, fields["text"], key=fields["to"])
            self.reply("application/json", b"{}")
        else:
            self.send_error(400)

    def reply(self, content_type: str, body: bytes) -> None:
        self.send_response(200)
        self.send_header("Content-Type", content_type)
        self.end_headers()
        self.wfile.write(body)


if __name__ == "__main__":
    with corgi.connect_sync() as client, Backend(client, [*sys.argv, "http://127.0.0.1:7481"][1], 8000) as backend:
        print("http://127.0.0.1:8000")
        backend.serve_forever()
