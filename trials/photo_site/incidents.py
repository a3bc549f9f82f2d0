"""A light load on the site through the incidents on the command line, and then a check of the ledger."""

import argparse
import collections
import itertools
import json
import secrets
import signal
import threading
import time
import urllib.request

import ledger
from rig import Rig, free_port

STEPS = {
    "upload": ["scan0", "scan1", "small", "large", "publish"],
    "notify": ["notify"],
    "mail": ["mail", "bill"],
    "tag": ["detect", "label", "index"],
}
parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("incidents", nargs="*", help="deploy, rotate, reset, replace; revoke:S, crash:S, stall:S")
parser.add_argument("--broker", choices=["corgi", "redis"], default="corgi")
parser.add_argument("--results", choices=["django-db", "broker"], default="django-db")
parser.add_argument("--acks", choices=["early", "late"], default="early")
options = parser.parse_args()
rig = Rig(options.broker, options.results, options.acks)
web, flower = free_port(), free_port()
stopping = threading.Event()
accepted: dict[tuple[str, str], bool] = {}
WORKERS = {"dramatiq": "dramatiq tagging -p 2 -t 2"}
for number in (1, 2):
    WORKERS[f"celery{number}"] = f"celery -A photos worker -c 2 -l info -n w{number}"
    if rig.on_corgi:
        WORKERS[f"django{number}"] = "django-admin corgi_worker"


def get(port: int, path: str) -> bytes | None:
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/{path}", timeout=200) as response:
            return response.read()
    except OSError:
        return None


def visit(kind: str) -> None:
    for photo in itertools.takewhile(lambda _: not stopping.wait(1), range(2000)):
        accepted[kind, str(photo)] = get(web, f"{kind}/{photo}") is not None


def report(event: str) -> None:
    """Print how long ago each service last made progress, and which processes have exited."""
    last = {step: at for step, _, at in ledger.read(rig.folder)}
    tasks = json.loads(get(flower, "api/tasks?limit=20") or "{}").values()
    last["flower"] = max((task["timestamp"] for task in tasks), default=0)
    steps = ("publish", "notify", "bill", "index", "sweep", "flower")
    ages = {step: round(time.time() - last[step]) if last.get(step) else None for step in steps}
    exited = [name for name, process in rig.processes.items() if process.poll() is not None]
    print(time.strftime("%X"), event, ages, "refused:", list(accepted.values()).count(False), exited, flush=True)


def cause(incident: str, seconds: str = "0") -> None:
    nodes = [f"node{node}" for node in rig.ports]
    if incident == "deploy":
        for name in WORKERS:
            rig.processes[name].terminate()
        for name in WORKERS:
            rig.processes[name].wait(60)
            rig.start(name)
        rig.processes["web"].send_signal(signal.SIGHUP)
    elif incident == "rotate":
        rig.save_password(rig.admin("user password site --keep-old"))
        rig.admin("user drop-old-password site")
    elif incident == "revoke":
        output = rig.admin("user password site")
        time.sleep(float(seconds))
        rig.save_password(output)
        for name in WORKERS:  # as a supervisor would
            if rig.processes[name].poll() is not None:
                rig.start(name)
    elif incident == "reset":
        password = secrets.token_hex()
        rig.admin("user password site --ask-password --keep-old", password)
        rig.save_password(password)
        print(rig.admin("user password site --ask-password", password))
    elif incident == "replace":
        for node in list(rig.ports):
            rig.replace_node(node)
    else:
        for name in nodes:
            rig.signal(name, signal.SIGKILL if incident == "crash" else signal.SIGSTOP)
        time.sleep(float(seconds))
        for name in nodes:
            if incident == "crash":
                rig.start(name)
            else:
                rig.signal(name, signal.SIGCONT)


def check() -> dict[str, list]:
    runs = collections.Counter((step, photo) for step, photo, _ in ledger.read(rig.folder) if step != "sweep")
    begun = [(kind, photo) for (kind, photo), ok in accepted.items() if ok or runs[STEPS[kind][0], photo]]
    lost = [(step, photo) for kind, photo in begun for step in STEPS[kind] if not runs[step, photo]]
    return {"lost": lost, "repeated": [run for run, count in runs.items() if count > 1]}


try:
    print(rig.folder, flush=True)
    (rig.folder / "ledger").touch()
    rig.start_broker()
    rig.run("django-admin migrate")
    for name, command in WORKERS.items():
        rig.start(name, command)
    rig.start("web", f"gunicorn photos --preload -w 2 --threads 3 -b 127.0.0.1:{web}")
    rig.start("beat", "celery -A photos beat -l info")
    rig.start("flower", f"celery -A photos flower --address=127.0.0.1 --port={flower}")
    print(rig.run("celery -A photos inspect ping -t 8"))
    visitors = [threading.Thread(target=visit, args=[kind], daemon=True) for kind in STEPS]
    for visitor in visitors:
        visitor.start()
    time.sleep(12)
    report("start")
    for incident in options.incidents:
        cause(*incident.split(":"))
        time.sleep(18)
        report(incident)
    stopping.set()
    for visitor in visitors:
        visitor.join()
    deadline = time.monotonic() + 70
    while check()["lost"] and time.monotonic() < deadline:
        time.sleep(1)
    print(rig.run("celery -A photos inspect ping -t 3"))
    print(sum(accepted.values()), "accepted requests,", len(ledger.read(rig.folder)), "steps,", check())
finally:
    rig.close()
