"""Three months of pay runs, checked against a ledger. With --faults, also deploys, kills and restarts."""

import contextlib
import importlib
import sys
import threading
import time

import sqlalchemy as sa
from rig import Rig, running

import corgi
from corgi.contrib.sqlalchemy import StoredOutbox

STAFF = {"giant": 300} | {f"small{n}": 3 for n in range(8)}
CHECKS = {
    "paid twice": "select run, employee from transfers group by 1, 2 having count(*) > 1",
    "unpaid": """select id from runs where state = 'paid'
        and staff != (select count(distinct employee) from transfers where run = runs.id)""",
    "wrong amount": "select key from transfers where cents != 1000 + employee",
    "paid without approval": "select distinct run from transfers join runs on id = run where month in (8, 9)",
    "out of order": """select distinct a.id, b.id from runs a join runs b on a.company = b.company and a.id < b.id
        where (select min(id) from events where run = b.id) < (select max(id) from events where run = a.id
        and what in ('paid', 'expired', 'bank'))""",
    "unfinished": "select id, company, state from runs where state not in ('paid', 'expired', 'cancelled')",
}
FIGURES = {
    "runs": "select state, count(*) from runs group by 1",
    "events": "select what, count(*) from events group by 1",
    "transfers": "select count(*) from transfers",
    "bank calls in the busiest second": """select count(*) from events where what = 'bank'
        group by date_trunc('second', at) order by 1 desc limit 1""",
    "seconds until paid": """select company, month, extract(epoch from at - (select min(at) from events))::int
        from runs join events on run = runs.id and what = 'paid' where company in ('giant', 'small7')""",
}


def faults(rig: Rig, workers: list) -> None:
    for turn in range(6):
        time.sleep(4)
        old, workers[turn % 2] = workers[turn % 2], rig.worker(version=2)
        old.terminate() if turn % 3 == 0 else old.kill()
        time.sleep(2)
        rig.nodes[turn % 3 + 1].kill()
        if turn % 2:
            rig.database("restart")
        time.sleep(2)
        rig.node(turn % 3 + 1)


def manage(payroll, handled: set[int]) -> bool:
    """Approve runs, ignore those of month 8, and cancel those of month 9. Return whether all have ended."""
    for run, month, job in payroll.sql("select id, month, job from runs where state = 'asking'"):
        if run in handled or month == 8:
            continue
        if month == 9:
            payroll.pay_run.sync.job(job).cancel()
            payroll.mark(run, "cancelled")
        else:
            payroll.pay_run.sync.job(job).send("approval", "ada")
        handled.add(run)
    return not payroll.sql(CHECKS["unfinished"])


def main(rig: Rig) -> None:
    payroll = importlib.import_module("payroll")
    payroll.sql(payroll.SCHEMA)
    payroll.metadata.create_all(payroll.engine)
    workers = [rig.worker(), rig.worker()]
    with StoredOutbox(payroll.engine, payroll.unsent, producer="payroll") as payroll.app.outbox:
        for month in (1, 8, 2, 9, 3):
            for company, staff in STAFF.items():
                for _ in range(2):
                    with contextlib.suppress(sa.exc.IntegrityError):
                        payroll.create_run(company, month, staff, "2s" if month == 8 else "10m")
        chaos = threading.Thread(target=faults if "--faults" in sys.argv else None, args=(rig, workers))
        chaos.start()
        handled: set[int] = set()
        for _ in range(300):
            time.sleep(0.5)
            try:
                if manage(payroll, handled):
                    break
            except (corgi.CorgiError, sa.exc.OperationalError) as error:
                print("manager:", repr(error)[:200])
        chaos.join()
    for name, query in (CHECKS | FIGURES).items():
        print(f"{name}: {payroll.sql(query)}")
    for run, state, staff, job in payroll.sql("select id, state, staff, job from runs"):
        handle = payroll.pay_run.sync.job(job)
        try:
            outcome = handle.result(timeout="5s")
        except corgi.CorgiError as error:
            outcome = getattr(error, "state", error)
        if outcome != {"paid": sum(range(1000, 1000 + staff)), "expired": 0}.get(state, "cancelled"):
            print("wrong outcome:", run, state, outcome, str(handle.status())[:600])


if __name__ == "__main__":
    with running() as started:
        main(started)
