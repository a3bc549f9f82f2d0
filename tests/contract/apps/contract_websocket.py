"""A worker on the gateway's WebSockets, with one socket for each slot: ``python -m contract_websocket``."""

import json
import os
import threading
from collections import deque
from contextlib import suppress
from functools import partial

import contract_http
from contract_task import QUEUE, perform, work_in_threads
from contract_terms import ATTEMPTS, LONG_S, POLL_S
from websockets.exceptions import WebSocketException
from websockets.sync.client import ClientConnection, connect

ERRORS = contract_http.ERRORS
send = partial(contract_http.send, prefix="websocket")


def acknowledge(socket: ClientConnection, message: dict, received: deque[dict]) -> None:
    """Repeat the acknowledgement until it is stored or refused. Messages that arrive meanwhile go to ``received``."""
    while True:
        socket.send(json.dumps({"ack": [message["receipt"]]}))
        while "result" not in (frame := json.loads(socket.recv())):
            received += frame.get("messages", ())
        if all(entry["error"]["status"] < 500 for entry in frame["result"]["failed"]):
            return


def consume(socket: ClientConnection, stop: threading.Event) -> None:
    received: deque[dict] = deque()
    while not stop.is_set():
        if received:
            message = received.popleft()
            perform(json.loads(message["value"]))
            acknowledge(socket, message, received)
        else:
            with suppress(TimeoutError):
                received += json.loads(socket.recv(POLL_S)).get("messages", ())


def work(stop: threading.Event) -> None:
    gateway = os.environ["CONTRACT_GATEWAY"].replace("http", "ws", 1)
    url = f"{gateway}/v1/topics/websocket.{QUEUE}/socket?group=workers&prefetch=1&lease={LONG_S}s&attempts={ATTEMPTS}"
    while not stop.is_set():
        try:
            with connect(url, proxy=None, open_timeout=LONG_S, ping_interval=None) as socket:
                consume(socket, stop)
        except OSError, WebSocketException:
            stop.wait(contract_http.RETRY_S)


if __name__ == "__main__":
    work_in_threads(work)
