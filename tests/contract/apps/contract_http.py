"""A worker on the HTTP API, as one would write it in any language: ``python -m contract_http``."""

import json
import os
import threading
import time
from contextlib import suppress
from http.client import HTTPException
from urllib.error import HTTPError
from urllib.parse import urlencode
from urllib.request import ProxyHandler, Request, build_opener

from contract_task import QUEUE, perform, work_in_threads
from contract_terms import ATTEMPTS, LONG_S, QUICK, SESSION_S

ERRORS = HTTPError
LEASE = f"{LONG_S if QUICK else SESSION_S // 2}s"
RETRY_S = 0.5
_open = build_opener(ProxyHandler({})).open


def post(queue: str, action: str, body: object = None, prefix: str = "http", token: str = "") -> dict:
    url = f"{os.environ['CONTRACT_GATEWAY']}/v1/topics/{prefix}.{queue}/{action}"
    headers = {"Content-Type": "application/json"} | ({"Authorization": f"Bearer {token}"} if token else {})
    with _open(Request(url, json.dumps(body).encode(), headers)) as response:
        return json.load(response)


def send(
    queue: str, name: str, expires_s: int | None = None, prefix: str = "http", token: str = "", **options: object
) -> None:
    if expires_s is not None:
        options["expires"] = f"{expires_s}s"
    post(queue, f"messages?{urlencode(options)}", name, prefix, token)


def handle(message: dict) -> None:
    def extend() -> None:
        while not finished.wait(1):
            with suppress(OSError, HTTPException):
                post(QUEUE, "settle", {"extend": [{"receipt": message["receipt"], "lease": LEASE}]})

    finished = threading.Event()
    threading.Thread(target=extend, daemon=True).start()
    perform(json.loads(message["value"]))
    finished.set()
    while True:
        try:
            post(QUEUE, "settle", {"ack": [message["receipt"]]})
            return
        except HTTPError as error:
            if error.code < 500:  # the message was delivered again
                return
        time.sleep(RETRY_S)


def work(stop: threading.Event) -> None:
    while not stop.is_set():
        try:
            messages = post(QUEUE, f"receive?group=workers&wait=1s&lease={LEASE}&attempts={ATTEMPTS}")["messages"]
        except HTTPError:
            stop.wait(RETRY_S)
            continue
        for message in messages:
            handle(message)


if __name__ == "__main__":
    work_in_threads(work)
