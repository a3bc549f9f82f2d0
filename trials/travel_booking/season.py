"""Bookings through the outbox, checked against the ledger. --faults adds incidents."""

import collections
import os
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import sqlalchemy as sa
from rig import Rig, children, running

import corgi
from corgi.contrib.sqlalchemy import StoredOutbox, stored_outbox_table

PLANS = ["pay", "cancel", "pay", "sold-out", "pay", "silent", "cancel", "broken"] * 3 + ["slow"]
OUTCOMES = {"sold-out": "unavailable", "slow": "unavailable", "broken": "pay"}


def freeze(pids: list[int], seconds: float) -> None:
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    time.sleep(seconds)
    for pid in pids:
        os.kill(pid, signal.SIGCONT)


def incidents(rig: Rig, workers: list) -> None:
    with corgi.connect_sync() as mq:
        time.sleep(4)
        freeze(children(workers[0]), 16)
        mq.queues.pause("travel.reserve", group="workers")
        rig.worker("travel:app", version=2)
        workers[1].terminate()
        time.sleep(3)
        mq.queues.resume("travel.reserve", group="workers")
        for node in rig.nodes[:2]:
            freeze([node.pid], 6)
            time.sleep(2)


def main(rig: Rig) -> None:
    import ledger  # it reads the environment of the rig
    import travel

    engine = sa.create_engine(f"sqlite:///{rig.folder}/travel.sqlite")
    metadata = sa.MetaData()
    unsent = stored_outbox_table(metadata)
    metadata.create_all(engine)
    workers = [rig.worker("travel:app") for _ in range(2)]
    bookings = [travel.Booking(n, f"small-{n}" if n % 35 == 34 else "big", PLANS[n % len(PLANS)]) for n in range(103)]

    def customer(booking: travel.Booking, job_id: str) -> None:
        time.sleep(booking.number % 5)
        job = travel.book.sync.job(job_id)
        while job.status().state == "unknown":  # the relay has not sent it yet
            time.sleep(0.2)
        if booking.plan != "silent":
            job.send("cancel" if booking.plan == "cancel" else "pay", "customer")

    with (
        corgi.connect_sync(connect_timeout="60s") as mq,
        StoredOutbox(engine, unsent, producer="travel") as outbox,
        ThreadPoolExecutor(32) as pool,
    ):
        travel.app.outbox = outbox
        print("unique:", [travel.refresh.sync.submit("big", unique="big", delay="5s").duplicate for _ in range(3)])
        while not (rig.folder / "ledger").exists():
            time.sleep(0.2)
        tasks = [pool.submit(incidents, rig, workers)] if "--faults" in sys.argv else []
        ids = []
        for booking in bookings:
            with engine.begin() as connection:
                ids.append(travel.book.sync.submit_in(connection, booking, key=booking.agency))
            tasks.append(pool.submit(customer, booking, ids[-1]))
            time.sleep(0.3 if "--faults" in sys.argv else 0.05)
        print(
            "errors of customers:",
            collections.Counter(repr(task.exception())[:200] for task in tasks if task.exception()),
        )
        time.sleep(5)
        (rig.folder / "repaired").touch()
        print("retried:", mq.dead_letters("travel.book", group="workers").retry())
        deadline = time.monotonic() + 40
        for booking, job_id in zip(bookings, ids, strict=True):
            job = travel.book.sync.job(job_id)
            try:
                outcome = job.result(timeout=max(0.5, deadline - time.monotonic()))
            except corgi.CorgiError as error:
                outcome = f"{error!r} {[(step.name, step.state) for step in job.status().steps]}"
            if outcome != OUTCOMES.get(booking.plan, booking.plan):
                print("WRONG", booking, outcome)
    entries = ledger.entries()
    print("totals:", collections.Counter(event for event, *_ in entries))
    print("errors:", collections.Counter(detail[:100] for event, _, detail, _ in entries if event == "error"))
    effects = collections.Counter(str(entry[:3]) for entry in entries if entry[0] not in {"enter", "leave", "error"})
    print("repeated:", [effect for effect, count in effects.items() if count > 1])
    for booking in bookings:
        seen = collections.Counter(event for event, _ in {(e[0], str(e[2])) for e in entries if e[1] == booking.number})
        paid = booking.plan in {"pay", "broken"}
        if (seen["ticket"], seen["remind"], seen["reserve"] - seen["release"]) != ((1, 1, 3) if paid else (0, 0, 0)):
            print("UNBALANCED", booking, seen)


if __name__ == "__main__":
    with running() as started:
        main(started)
