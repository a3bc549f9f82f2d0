"""Start three nodes, a Redis and the site on free ports, and sell tickets through the given incidents."""

import collections
import contextlib
import os
import secrets
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from pathlib import Path

HERE, FOLDER = Path(__file__).resolve().parent, Path(tempfile.mkdtemp(prefix="office-"))
STEPS = ("receipt", "charge", "seat1", "seat2", "ticket", "reminder", "pdf", "mail")
NODES = ("node1", "node2", "node3")
WORKERS = {
    "celery": "celery -A office worker -c 2 -l info",
    "dramatiq": "dramatiq office -p 1 -t 4",
    "django": "django-admin corgi_worker",
}
processes, commands, answers = {}, {}, {}


def free_address():
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{probe.getsockname()[1]}"


ADDRESSES = {name: free_address() for name in (*NODES, "redis", "web")}
CLUSTER = ",".join(ADDRESSES[node] for node in NODES)
ENV = os.environ | {
    "PYTHONPATH": str(HERE),
    "DJANGO_SETTINGS_MODULE": "office_settings",
    "CORGI_CLUSTER": CLUSTER,
    "OFFICE_FOLDER": str(FOLDER),
    "OFFICE_NODES": CLUSTER,
    "OFFICE_REDIS": f"redis://{ADDRESSES['redis']}",
}


def start(name, command="", broker="corgi"):
    commands[name] = command or commands[name]
    env = ENV | {"OFFICE_BROKER": broker}
    with (FOLDER / f"{name}.log").open("a") as log:
        words = commands[name].split()
        processes[name] = subprocess.Popen(words, env=env, cwd=FOLDER, stdout=log, stderr=log, process_group=0)
    return processes[name]


def send(names, number):
    for name in names:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(processes[name].pid, number)


def start_brokers():
    shared = f'cluster_id = "{secrets.token_hex(16)}"\n'
    for number, node in enumerate(NODES, 1):
        shared += f'[[members]]\nnode = {number}\naddress = "{ADDRESSES[node]}"\n'
    for number, node in enumerate(NODES, 1):
        own = f'node = {number}\ndata = "{node}"\nlisten = "{ADDRESSES[node]}"\n'
        (FOLDER / f"{node}.toml").write_text(own + shared)
        start(node, f"corgi server --config {node}.toml --bootstrap")
        commands[node] = f"corgi server --config {node}.toml"
    start("redis", f"redis-server --bind 127.0.0.1 --port {ADDRESSES['redis'].split(':')[1]}")
    start("migrate", "django-admin migrate").wait()


def compare():
    for broker in ("corgi", "redis"):
        for name in ("celery", "dramatiq"):
            start(f"{name}-{broker}", WORKERS[name], broker)
    time.sleep(12)
    for run in [start(f"corners-{broker}", f"python {HERE}/corners.py", broker) for broker in ("corgi", "redis")]:
        run.wait()
    subprocess.run(["diff", "corners-redis.log", "corners-corgi.log"], cwd=FOLDER, check=False)


def sell(closed):
    while not closed.wait(0.5):
        order = str(len(answers))
        try:
            with urllib.request.urlopen(f"http://{ADDRESSES['web']}/buy/{order}", timeout=200) as response:
                answers[order] = response.read().decode()
        except OSError:
            answers[order] = "error"


def suffer(incident):
    kind, _, seconds = incident.partition(":")
    names = NODES if seconds else tuple(WORKERS)
    if kind == "stall":
        send(names, signal.SIGSTOP)
        time.sleep(float(seconds))
        send(names, signal.SIGCONT)
        return
    if kind in {"warm", "cold"}:
        for name in names:
            processes[name].send_signal(signal.SIGQUIT if (kind, name) == ("cold", "celery") else signal.SIGTERM)
    else:
        send(names, signal.SIGKILL)
    for name in names:
        processes[name].wait(60)
    time.sleep(float(seconds or 0))
    for name in names:
        start(name)


def audit():
    ledger = collections.Counter((FOLDER / "ledger-corgi").read_text().splitlines())
    due = [f"{step} {order}" for order, answer in answers.items() if answer == "sold" for step in STEPS]
    return {
        "lost": [line for line in due if not ledger[line]],
        "repeated": [line for line, count in ledger.items() if count > 1],
        "declined, but run": [o for o, answer in answers.items() if answer == "declined" and ledger[f"receipt {o}"]],
    }


def live(incidents):
    for name, command in WORKERS.items():
        start(name, command)
    start("web", f"gunicorn --preload -w 2 --threads 2 -b {ADDRESSES['web']} office")
    closed = threading.Event()
    seller = threading.Thread(target=sell, args=(closed,), daemon=True)
    seller.start()
    for incident in incidents:
        time.sleep(15)
        print(incident, "after", len(answers), "orders", flush=True)
        suffer(incident)
    time.sleep(15)
    closed.set()
    seller.join()
    deadline = time.monotonic() + 75
    while audit()["lost"] and time.monotonic() < deadline:
        time.sleep(1)
    print(dict(collections.Counter(answers.values())), audit())


print("Logs are in", FOLDER, flush=True)
signal.signal(signal.SIGTERM, signal.default_int_handler)
try:
    start_brokers()
    if sys.argv[1:] == ["corners"]:
        compare()
    else:
        live(sys.argv[1:])
finally:
    send(processes, signal.SIGKILL)
