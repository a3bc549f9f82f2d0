"""Run many copies of each flow in branches.py, and count their outcomes."""

import collections
import time

from rig import running

import corgi

with running() as rig, corgi.connect_sync(connect_timeout="60s") as mq:
    import branches
    import ledger

    rig.worker("branches:app")
    branches.supplier.sync.submit("warm").result()
    mq.queues.pause(branches.supplier.topic, group="workers", key="paused")
    for name in (
        "pay_or_cancel",
        "call_or_timeout",
        "mapped",
        "saga",
        "guarded",
        "step_beside_wait",
        "step_in_finally",
    ):
        function = branches.app.functions[name]
        jobs = [function.sync.submit(number) for number in range(40)]
        if name == "pay_or_cancel":
            time.sleep(3)
            for job in jobs:
                job.send("cancel", "customer")
        deadline = time.monotonic() + 12
        outcomes = collections.Counter()
        for job in jobs:
            try:
                outcomes[job.result(timeout=max(0.2, deadline - time.monotonic()))] += 1
            except corgi.CorgiError as error:
                status = job.status()
                outcomes[
                    f"{error.code} {status.state} {status.error} {[(step.name, step.state) for step in status.steps]}"
                ] += 1
        print(name, dict(outcomes), flush=True)
    print(collections.Counter(event for event, *_ in ledger.entries()))
