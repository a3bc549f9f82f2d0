"""Checks of the frameworks' options, of deployments and of node failures. Arguments select checks by name."""

import os
import signal
import sys
import time
import traceback
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.request import urlopen

import celery
import dramatiq
import rig
from rig import until

CHECKS = "options bounces priorities warm cold early gentle busy child whole"
CHECKS += " draining revoked steering recycling redeploy nodes"
PORT = rig.free_port()
DRAMATIQ = "dramatiq django_dramatiq.setup news -p 1 -t 4"


def worker(queue, options="-c 2", **env):
    return rig.start(queue, f"celery -A news worker -l info -Q {queue} -n {queue}@news {options}", **env)


def keys(event, prefix):
    return [key for key, _, _ in news.entries(event, prefix)]


def times(event, prefix):
    moments = [moment for _, moment, _ in news.entries(event, prefix)]
    return [round(moment - moments[0], 1) for moment in moments]


def tally(prefix, expected):
    until(lambda: len(set(keys("done", prefix))) >= expected)
    done = Counter(keys("done", prefix))
    print(prefix, f"done {len(done)} of {expected}; repeated", [key for key in done if done[key] > 1])


def outcome(result):
    return repr(result.get(timeout=40, propagate=False)), result.state


def request(key):
    urlopen(f"http://127.0.0.1:{PORT}/{key}", timeout=60).close()


def options():
    for number in range(10):
        request(f"web{number}" + "?rollback" * (number % 2))
    tally("web", 15)
    names = [f"group{number}" for number in range(40)]
    print("group in order", celery.group(news.send.s(name) for name in names)().get(timeout=60) == names)
    news.send.chunks([(f"chunk{number}",) for number in range(100)], 10)().get(timeout=60)
    tally("group", 40)
    tally("chunk", 100)
    celery.group(news.send_limited.s(f"rate{number}") for number in range(8))().get(timeout=60)
    print("2/s", times("start", "rate"))
    print("autoretry", outcome(news.send_flaky.delay("flaky", 2)), times("attempt", "flaky"))
    print("retries exhausted", outcome(news.send_flaky.delay("hopeless", 9)), times("attempt", "hopeless"))
    print("expires", outcome(news.send.apply_async(("never1",), countdown=2, expires=1)))
    result = news.send.apply_async(("never2",), countdown=3)
    result.revoke()
    print("revoke", outcome(result))
    result = news.send_late.delay("terminated", 20)
    until(lambda: keys("start", "terminated"))
    result.revoke(terminate=True)
    print("terminate", outcome(result))
    time.sleep(4)
    print("starts", keys("start", "never"), keys("start", "terminated"), "beat", times("beat", "digest"))


def bounces():
    began = time.time()
    news.bounce.send_with_options(args=("delayed",), delay=2000).get_result(block=True, timeout=40_000)
    print("delay of 2 s", news.entries("start", "delayed")[0][1] - began)
    news.bounce.send("soft", 2).get_result(block=True, timeout=40_000)
    print("Dramatiq retries", times("attempt", "soft"))
    names = [f"many{number}" for number in range(30)]
    group = dramatiq.group(news.bounce.message(name) for name in names).run(delay=500)
    print("Dramatiq group", list(group.get_results(block=True, timeout=40_000)) == names, group.completed_count)
    try:
        news.bounce.send("hard", 9).get_result(block=True, timeout=40_000)
    except dramatiq.results.ResultFailure as error:
        print(error, times("attempt", "hard"))


def priorities():
    for number in range(30):
        news.send.apply_async((f"priority{number * 7 % 10}",), queue="priority", priority=number * 7 % 10)
    worker("priority", "-c 1 --prefetch-multiplier 1")
    until(lambda: len(keys("done", "priority")) == 30)
    print("priorities", [key[-1] for key in keys("start", "priority")])
    for number in range(12):
        news.send_late.apply_async((f"jump{number}", 0.5), queue="priority", priority=1)
    until(lambda: keys("start", "jump"))
    news.send_late.apply_async(("jump-urgent",), queue="priority", priority=9)
    tally("jump", 13)
    print("urgent task", keys("start", "jump"))
    rig.kill("priority")


def deploy(name, stop, task="send_late", **env):
    results = [getattr(news, task).apply_async((f"{name}{n}", 5 * (n < 2)), queue=name) for n in range(14)]
    process = worker(name, **env)
    until(lambda: len(keys("start", name)) >= 2)
    began = time.time()
    stop(process)
    if name != "child":
        print(name, "exit", process.wait(60), f"after {time.time() - began:.1f} s; started", keys("start", name))
        rig.kill(name)
        worker(name)
    until(lambda: len(keys("start", name)) > 4)
    tally(name, 14)
    print(name, Counter(result.state for result in results), "starts", len(keys("start", name)))
    rig.kill(name)


def warm():
    deploy("warm", lambda process: process.terminate(), "send")


def cold():
    deploy("cold", lambda process: process.send_signal(signal.SIGQUIT))


def early():
    """Celery cancels the two running tasks, which it has acknowledged. The prefetched ones must survive."""
    deploy("early", lambda process: process.send_signal(signal.SIGQUIT), "send")


def gentle():
    deploy("gentle", lambda process: process.send_signal(signal.SIGQUIT), NEWS_SOFT_SHUTDOWN="8")


def busy():
    """Warm shutdowns in the middle of a campaign of short tasks."""
    for number in range(400):
        (news.send, news.send_late)[number % 2].apply_async((f"busy{number}", 0.02), queue="busy")
    for _ in range(4):
        enough = len(keys("done", "busy")) + 37
        process = worker("busy", "-c 2 --without-mingle")
        until(lambda enough=enough: len(keys("done", "busy")) >= enough)
        process.terminate()
        print("busy exit", process.wait(60), len(keys("done", "busy")))
    worker("busy", "-c 2 --without-mingle --max-tasks-per-child 1000")
    tally("busy", 400)
    rig.kill("busy")


def child():
    deploy("child", lambda _: os.kill(news.entries("start", "child")[0][2], signal.SIGKILL))


def whole():
    deploy("whole", lambda _: rig.kill("whole"))


def draining():
    """A warm shutdown that outlasts the session, beside another worker, with tasks that wait for a rate limit."""
    news.send_late.apply_async(("drain-long", 25), queue="drain")
    for number in range(20):
        news.send_limited.apply_async((f"drain{number}",), queue="drain")
    old = worker("drain")
    until(lambda: len(keys("start", "drain")) >= 3)
    old.terminate()
    rig.start("drain2", "celery -A news worker -l info -Q drain -n drain2@news -c 1")
    print("drain exit", old.wait(90))
    tally("drain", 21)
    print("drain starts", len(keys("start", "drain")))
    rig.kill("drain2")


def revoked():
    """Revocations of a backlog, of a group, of a retry, and of tasks that a stopping worker has prefetched."""
    old = worker("revoked", "-c 1 --prefetch-multiplier 2")
    retried = news.send_flaky.apply_async(("revoked-retry", 9), queue="revoked")
    until(lambda: keys("attempt", "revoked-retry"))
    retried.revoke()
    print("revoked retry", outcome(retried), keys("attempt", "revoked-retry"))
    news.send.apply_async(("revoked-first", 4), queue="revoked")
    campaign = celery.group(news.send.s(f"revoked{number}") for number in range(8)).apply_async(queue="revoked")
    until(lambda: keys("start", "revoked-first"))
    campaign.revoke()
    time.sleep(1)
    print("revoked states", [result.state for result in campaign.results])
    old.terminate()
    old.wait(60)
    worker("revoked")
    news.send.apply_async(("revoked-last",), queue="revoked").get(timeout=90)
    print("revoked starts", keys("start", "revoked"), [result.state for result in campaign.results])
    rig.kill("revoked")


def steering():
    """Changes of the rate limit and of the queues while tasks wait for the limit."""
    worker("steer")
    for number in range(30):
        news.send_limited.apply_async((f"steer{number}",), queue="steer", countdown=number % 2)
    until(lambda: keys("start", "steer"))
    target = {"destination": ["steer@news"], "reply": True, "timeout": 10}
    print(news.app.control.cancel_consumer("steer", **target))
    print(news.app.control.add_consumer("steer", **target))
    time.sleep(2)
    print(news.app.control.rate_limit("news.send_limited", "10/s", **target))
    tally("steer", 30)
    print("steer", times("start", "steer"))
    rig.kill("steer")


def recycling():
    """A new pool process for each task, and a backlog that expires behind a rate limit."""
    worker("recycle", "-c 2 --max-tasks-per-child 1")
    header = [news.send_late.s(f"recycle{number}").set(queue="recycle") for number in range(30)]
    celery.chord(header)(news.send.si("recycle-body").set(queue="recycle")).get(timeout=120)
    tally("recycle", 31)
    print("recycle", times("start", "recycle"))
    results = [news.send_limited.apply_async((f"stale{n}",), queue="recycle", expires=2) for n in range(20)]
    print("stale", Counter(outcome(result)[1] for result in results), times("start", "stale"))
    rig.kill("recycle")


def redeploy():
    """A reload, a graceful stop and a kill of the Dramatiq worker."""
    for number in (signal.SIGHUP, signal.SIGTERM, signal.SIGKILL):
        messages = [news.bounce.send(f"{number.name}{n}", n % 2, 1) for n in range(16)]
        until(lambda name=number.name: keys("start", name))
        if number != signal.SIGKILL:
            rig.processes["dramatiq"].send_signal(number)
        if number == signal.SIGTERM:
            print("Dramatiq exit", rig.processes["dramatiq"].wait(60))
        if number != signal.SIGHUP:
            rig.kill("dramatiq")
            rig.start("dramatiq", DRAMATIQ)
        for message in messages:
            message.get_result(block=True, timeout=90_000)
        tally(number.name, 16)


def nodes():
    def restart():
        for node, number in ((1, signal.SIGTERM), (2, signal.SIGTERM), (3, signal.SIGTERM), (1, signal.SIGKILL)):
            rig.processes[f"node{node}"].send_signal(number)
            rig.processes[f"node{node}"].wait(60)
            rig.start_node(node)
            print("node", node, number.name, "healthy", until(rig.healthy))

    with ThreadPoolExecutor() as pool:
        restarts = pool.submit(restart)
        sent = 0
        while not restarts.done():
            request(f"nodes{sent}")
            news.send_flaky.apply_async((f"nodes{sent}-retried", 1), countdown=1)
            sent += 1
            time.sleep(0.3)
        restarts.result()
    tally("nodes", 3 * sent)


with rig.cluster():
    worker("celery")
    rig.start("beat", "celery -A news beat")
    rig.start("dramatiq", DRAMATIQ)
    web = f"gunicorn news --preload -w 2 --max-requests 20 -b 127.0.0.1:{PORT}"
    rig.start("web", web, NEWS_WARM_UP="1")
    import news

    tally("preload", 2)
    until(lambda: "Booting worker" in Path("web.log").read_text())
    for check in sys.argv[1:] or CHECKS.split():
        with ThreadPoolExecutor(8) as threads:
            for future in [threads.submit(globals()[name]) for name in check.split("+")]:
                if future.exception():
                    traceback.print_exception(future.exception())
