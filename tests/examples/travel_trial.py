"""The travel example as real processes, with customers, faults and a ledger.

The ledger is the suppliers' own file, which no fault touches. Each customer's plan fixes the outcome of its booking.
"""

import asyncio
import os
import shutil
import signal
import socket
import sqlite3
import subprocess
import sys
from collections import Counter, defaultdict
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path

import httpx
import sqlalchemy as sa

import corgi
from waiting import PATIENCE_S, eventually

TRAVEL = Path(__file__).resolve().parents[2] / "examples" / "travel"
CUSTOMERS_AT_ONCE = 30
# Without the patch, a flow that has paid would pay again under the new name.
OLD_PAYMENT = """            await order("payment", payments, f"{trip.card} {trip.cents}")\n"""
NEW_PAYMENT = f"""\
            if await job.patched("wallet"):
                await order("wallet", payments, f"{{trip.card}} {{trip.cents}} by wallet")
            else:
    {OLD_PAYMENT}"""
CHANGES = ["confirmed", "changed to SK2", "seat refused: full SK3", "changed to SK4"]
# By plan: the final state, and the history.
OUTCOMES = {
    "departs": ("departed", ["confirmed", "departed"]),
    "approved": ("departed", ["confirmed", "departed"]),
    "changes": ("confirmed", CHANGES),
    "declined": ("cancelled", ["payment refused: expired 500"]),
    "cancels": ("cancelled", CHANGES[:2]),
    "overbooked": ("cancelled", ["the hotel has no room"]),
    "withdraws": ("cancelled", []),
    "rejected": ("cancelled", ["not approved"]),
}
PLANS = [*OUTCOMES, "departs", "changes"]


class Agency:
    """The example's processes: a web server, a relay and two workers. Each has a process group of its own."""

    def __init__(self, folder, cluster, url):
        self.folder = folder
        self.ledger = folder / "suppliers.sqlite"
        self._environment = os.environ | {
            "CORGI_CLUSTER": cluster.native,
            "DATABASE_URL": url.render_as_string(),
            "SUPPLIERS_FILE": str(self.ledger),
        }
        self._processes = {}
        self._code = shutil.copytree(TRAVEL, folder / "old")

    def start(self):
        """Return the URL of the API."""
        setup = "import database as d, suppliers; d.Base.metadata.create_all(d.engine); suppliers.orders()"
        subprocess.run([sys.executable, "-c", setup], cwd=self._code, env=self._environment, check=True)
        self.query("PRAGMA journal_mode = WAL")
        self._run("relay", "corgi.contrib.sqlalchemy", "relay", "--producer", "travel")
        for number in range(2):
            self.start_worker(number)
        with socket.create_server(("127.0.0.1", 0)) as listener:
            self._run("web", "uvicorn", "web:api", "--fd", str(listener.fileno()), pass_fds=[listener.fileno()])
            return f"http://127.0.0.1:{listener.getsockname()[1]}"

    def start_worker(self, number):
        self._run(f"worker-{number}", "corgi", "worker", "flows:app")

    def kill(self, name):
        process = self._processes.pop(name)
        assert process.poll() is None, f"{name} has ended by itself"
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()

    def change_code(self):
        """Workers that start from now on have the patch."""
        self._code = shutil.copytree(TRAVEL, self.folder / "new")
        source = (flows := self._code / "flows.py").read_text()
        assert OLD_PAYMENT in source
        flows.write_text(source.replace(OLD_PAYMENT, NEW_PAYMENT))

    def query(self, statement, *values):
        with closing(sqlite3.connect(self.ledger, timeout=PATIENCE_S)) as connection:
            return connection.execute(statement, values).fetchall()

    def close(self):
        for name in [name for name, process in self._processes.items() if process.poll() is None]:
            self.kill(name)

    def _run(self, name, *words, **options):
        with (self.folder / f"{name}.log").open("a") as log:
            self._processes[name] = subprocess.Popen(
                [sys.executable, "-m", *words],
                cwd=self._code, env=self._environment, stdout=log, stderr=log, process_group=0, **options,
            )  # fmt: skip


class Trial:
    def __init__(self, agency, cluster, postgresql, bookings):
        self.agency = agency
        self.cluster = cluster
        self.postgresql = postgresql
        self.plans = {f"trip-{number}": PLANS[number % len(PLANS)] for number in range(bookings)}
        self.faults = Counter()
        self._begun = 0
        self._slots = asyncio.Semaphore(CUSTOMERS_AT_ONCE)
        self._deployed = asyncio.Event()
        self._seen = set()  # (trip, kind) of the ledger's orders, and (trip, text) of the histories
        self._http = None

    async def run(self, api, engine):
        """Return when every customer has had its outcome, and no flow has work left."""
        limits = httpx.Limits(max_keepalive_connections=0)
        async with (
            httpx.AsyncClient(base_url=api, timeout=PATIENCE_S, limits=limits, trust_env=False) as self._http,
            asyncio.TaskGroup() as tasks,
        ):
            watching = tasks.create_task(self._watch(engine))
            await asyncio.gather(*map(tasks.create_task, [self._disturb(), *map(self._customer, self.plans)]))
            watching.cancel()
        async with corgi.connect(self.cluster.native) as mq:
            for trip, plan in self.plans.items():
                await self._until_at_rest(mq, trip, plan)

    def discrepancies(self, engine):
        """Compare the suppliers' ledger and the agency's tables with the plans."""
        held, histories = defaultdict(list), defaultdict(list)
        for trip, kind, item in self.agency.query("SELECT trip, kind, item FROM orders WHERE is_active"):
            held[trip].append((kind, item.removesuffix(" by wallet")))
        for trip, text in rows(engine, "SELECT booking_id, text FROM events ORDER BY id"):
            histories[trip].append(text.removesuffix(" by wallet"))
        states = dict(rows(engine, "SELECT id, state FROM bookings"))
        payments = Counter(trip for (trip,) in self.agency.query("SELECT trip FROM orders WHERE kind = 'payment'"))
        wrong = [f"{trip} was charged {count} times" for trip, count in payments.items() if count > 1]
        for trip, plan in self.plans.items():
            found, expected = (states.get(trip), histories[trip], sorted(held[trip])), (*OUTCOMES[plan], held_by(plan))
            if found != expected:
                wrong.append(f"{trip} ({plan}) has {found}, not {expected}")
        return wrong

    def figures(self, engine):
        orders = "SELECT kind, count(*), sum(is_active) FROM orders GROUP BY kind"
        paths = "SELECT iif(item LIKE '%wallet', 'new', 'old'), count(*) FROM orders WHERE kind = 'payment' GROUP BY 1"
        return {
            "states": dict(rows(engine, "SELECT state, count(*) FROM bookings GROUP BY state")),
            "faults": dict(self.faults),
            "orders, and those still held": {kind: counts for kind, *counts in self.agency.query(orders)},
            "payments by path": dict(self.agency.query(paths)),
            "repeated requests to suppliers": self.agency.query("SELECT sum(requests - 1) FROM orders")[0][0],
            "rows left in the outbox": rows(engine, "SELECT topic, error FROM corgi_stored_outbox WHERE id > 0"),
        }

    async def _customer(self, trip):
        plan = self.plans[trip]
        async with self._slots:
            self._begun += 1
            await self._book(trip, plan)
        if plan in ("changes", "cancels"):
            await self._change(trip, "SK2")
            await self._deployed.wait()  # so the new code continues a flow that has paid
            await self._until(trip, "changed to SK2")
        if plan == "changes":
            await self._change(trip, "full SK3")
            await self._change(trip, "SK4")
            await self._until(trip, "changed to SK4")
        elif plan == "cancels":
            await self._request("DELETE", f"/trips/{trip}")

    async def _book(self, trip, plan):
        departure = datetime.now(UTC) + timedelta(seconds=5 if OUTCOMES[plan][0] == "departed" else 30 * 86_400)
        details = {"id": trip, "flight": "SK1", "hotel": "Bristol", "departure": departure.isoformat()}
        card = "expired" if plan == "declined" else "visa"
        await self._request("POST", "/trips", json=details | {"card": card, "cents": cents_of(plan)})
        if plan == "withdraws":  # at any point before the hotel answers
            await self._request("DELETE", f"/trips/{trip}")
            return
        if plan in ("approved", "rejected"):
            await self._until(trip, "mail")
            await self._request("POST", f"/trips/{trip}/approval", json={"approved": plan == "approved"})
        if plan != "rejected":
            await self._until(trip, "room")
            answer = {"event_id": f"event-{trip}", "reference": f"room-{trip}", "confirmed": plan != "overbooked"}
            for _ in range(2):
                await self._request("POST", "/webhooks/hotel", json=answer)
        await self._until(trip, OUTCOMES[plan][1][0])

    async def _change(self, trip, flight):
        await self._request(
            "POST", f"/trips/{trip}/changes", json={"flight": flight}, headers={"Idempotency-Key": flight}
        )

    async def _request(self, method, path, **options):
        """Repeat a request while the database is down. 409 means that an earlier try has ended the trip."""

        async def is_accepted():
            status = (await self._http.request(method, path, **options)).status_code
            assert status in (202, 409, 500), (method, path, status)
            return status != 500

        await eventually(is_accepted, path)

    async def _until(self, trip, fact):
        await eventually(lambda: (trip, fact) in self._seen, f"{trip} has no {fact!r}", timeout_s=2 * PATIENCE_S)

    async def _until_at_rest(self, mq, trip, plan):
        job, status = mq.job(f"travel.book~name={trip}"), None
        state = {"changes": "waiting", "cancels": "cancelled", "withdraws": "cancelled"}.get(plan, "succeeded")

        async def is_at_rest():
            nonlocal status
            return (status := await job.status()).state == state

        await eventually(is_at_rest, lambda: f"{trip} ({plan}): {status}")

    async def _watch(self, engine):
        def read():
            self._seen.update(self.agency.query("SELECT trip, kind FROM orders"))
            try:
                events = rows(engine, "SELECT booking_id, text FROM events")
            except sa.exc.OperationalError:
                return
            self._seen.update((trip, text.removesuffix(" by wallet")) for trip, text in events)

        while True:
            await asyncio.to_thread(read)
            await asyncio.sleep(0.2)

    async def _disturb(self):
        """Spread the faults over the bookings. Between the two halves of the deploy, old and new code run together."""
        worker, leader, database = self._kill_worker, self._kill_leader, self._crash_database
        faults = [worker, worker, leader, worker, database, worker, self._begin_deploy, None, self._end_deploy]
        faults += [worker, database, worker, leader, worker]
        waiting = len(self.plans) - CUSTOMERS_AT_ONCE
        for number, fault in enumerate(faults, 1):
            due = CUSTOMERS_AT_ONCE + waiting * number // (len(faults) + 1)
            await eventually(lambda due=due: self._begun >= due, timeout_s=2 * PATIENCE_S)
            if fault is not None:
                await fault()

    async def _kill_worker(self, number=None):
        number = self.faults["workers killed"] % 2 if number is None else number
        self.agency.kill(f"worker-{number}")
        self.agency.start_worker(number)
        self.faults["workers killed"] += 1

    async def _begin_deploy(self):
        self.agency.change_code()
        await self._kill_worker(0)

    async def _end_deploy(self):
        wallets = "SELECT 1 FROM orders WHERE item LIKE '%wallet'"
        await eventually(lambda: self.agency.query(wallets), "the new code has taken no payment")
        await self._kill_worker(1)
        self.faults["deploys"] += 1
        self._deployed.set()

    async def _kill_leader(self):
        async with corgi.connect(self.cluster.native) as mq:
            number = (await mq.topics.describe("travel.book")).partitions[0].leader
        await asyncio.to_thread(self.cluster.kill_at_once, number)
        await asyncio.sleep(2)
        await asyncio.to_thread(self.cluster.start_nodes, [self.cluster.node(number)])
        self.faults["leaders killed"] += 1

    async def _crash_database(self):
        await asyncio.to_thread(self.postgresql.crash)
        await asyncio.sleep(2)
        await asyncio.to_thread(self.postgresql.restart)
        self.faults["database crashes"] += 1


def cents_of(plan):
    return 200_000 if plan in ("approved", "rejected") else 500


def held_by(plan):
    """Return the orders that the suppliers hold in the end."""
    held = [("mail", "request")] if plan in ("approved", "rejected") else []
    if OUTCOMES[plan][0] != "cancelled":
        seat = "SK4" if plan == "changes" else "SK1"
        held += [("payment", f"visa {cents_of(plan)}"), ("room", "Bristol"), ("seat", seat)]
    return held


def rows(engine, statement):
    with engine.connect() as connection:
        return [tuple(row) for row in connection.execute(sa.text(statement))]
