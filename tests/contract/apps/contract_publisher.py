"""The process that sends tasks and reads their results, like a web server that lives through all scenarios.

Its arguments are pairs of a socket's descriptor and an application's module. Each socket has its own thread, and
carries one JSON packet per request and per reply.
"""

import importlib
import json
import os
import socket
import sys
import threading
import traceback
from types import ModuleType

from contract_terms import PACKET_BYTES


def serve(descriptor: int, application: ModuleType) -> None:
    sent = {}
    with socket.socket(fileno=descriptor) as channel:
        while packet := channel.recv(PACKET_BYTES):
            number, action, queue, name, options = json.loads(packet)
            try:
                if action == "send":
                    sent[queue, name], reply = application.send(queue, name, **options), {}
                else:
                    reply = {action: getattr(application, action)(sent[queue, name])}
            except Exception as error:  # noqa: BLE001 - the scenario judges it
                reply = {"error": traceback.format_exc(), "own": isinstance(error, application.ERRORS)}
            channel.send(json.dumps([number, reply]).encode())


if __name__ == "__main__":
    pairs = zip(map(int, sys.argv[1::2]), map(importlib.import_module, sys.argv[2::2]), strict=True)
    for pair in list(pairs):
        threading.Thread(target=serve, args=pair, daemon=True).start()
    sys.stdin.read()
    os._exit(0)
