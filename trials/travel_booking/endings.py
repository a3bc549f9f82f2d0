"""Cancellations, timeouts, deploys and frozen workers that meet running plain functions."""

import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor

from rig import Rig, children, running

import corgi


def until(condition) -> None:
    deadline = time.monotonic() + 40
    while not condition() and time.monotonic() < deadline:
        time.sleep(0.1)


def main(rig: Rig) -> None:
    import ledger  # it reads the environment of the rig
    from branches import charge_slowly, outlast_timeout, pay_or_cancel, raise_for_branch

    def effects(subject: str) -> list[str]:
        return [event for event, about, *_ in ledger.entries() if about == subject]

    def begin(name: str) -> corgi.SubmittedJob:
        job = charge_slowly.sync.submit(name)
        until(lambda: effects(name))
        return job

    def report(name: str, job: corgi.SubmittedJob) -> None:
        until(lambda: job.status().ended)
        time.sleep(3)
        print(name, job.status().state, job.status().error, effects(name), flush=True)

    ledger.note("start", "")
    worker = rig.worker("branches:app")
    job = begin("cancelled")
    job.cancel()
    report("cancelled", job)
    report("timeout", outlast_timeout.sync.submit("timeout"))
    report("raise", raise_for_branch.sync.submit("raise"))

    job = begin("deployed")
    worker.terminate()
    print("exit code:", worker.wait())
    worker = rig.worker("branches:app")
    report("deployed", job)

    job = begin("frozen")
    [pid] = children(worker)
    os.kill(pid, signal.SIGSTOP)
    rig.worker("branches:app")
    until(lambda: job.status().ended)
    os.kill(pid, signal.SIGCONT)
    report("frozen", job)

    job = pay_or_cancel.sync.submit(0)
    with ThreadPoolExecutor() as pool:
        print("simultaneous values:", list(pool.map(job.send, ("pay", "cancel", "pay"), "abc")), job.result())


if __name__ == "__main__":
    with running() as started, corgi.connect_sync(connect_timeout="60s"):
        main(started)
