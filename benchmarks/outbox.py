"""The stored outbox on PostgreSQL, with three local nodes.

    PYTHONPATH=tests python benchmarks/outbox.py [--database URL] [--rows 100000] [--only publish latency drain]

Without a URL it starts PostgreSQL as the tests do. That server has fsync off, which makes the first ratio worse.

    publish  a transaction with an insert and a publish, against one with two inserts: the ratio of the medians of
             alternating blocks, without and with a relay in the process. The target is at most 1.2.
    latency  the p50 from the commit to a consumer, with a relay in the process. At most 50 ms.
    drain    rows per second after an outage, and the growth of the process's peak memory. At least 5,000.
"""

import argparse
import resource
import statistics
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import sqlalchemy as sa

import corgi
from corgi.contrib.sqlalchemy import StoredOutbox, stored_outbox_table
from corgi.contrib.stored_outbox.rows import columns_for
from corgi.lab.bench.target import TargetOptions, fresh_topic, target

VALUE = bytes(200)
BLOCKS = 6
BLOCK_TRANSACTIONS = 100
PROBES = 60
metadata = sa.MetaData()
unsent = stored_outbox_table(metadata, "corgi_bench_outbox")
orders = sa.Table(
    "corgi_bench_orders", metadata, sa.Column("id", sa.Integer, primary_key=True), sa.Column("item", sa.LargeBinary)
)


class Benchmark:
    def __init__(self, engine: sa.Engine, mq: corgi.sync.Corgi, servers: str, rows: int) -> None:
        self.engine = engine
        self.mq = mq
        self.servers = servers
        self.rows = rows
        self.topic = fresh_topic()
        mq.topics.create(self.topic, partitions=6)

    def outbox(self, *, relay: bool = True) -> StoredOutbox:
        return StoredOutbox(self.engine, unsent, producer="bench", servers=self.servers, relay=relay)

    def publish(self) -> None:
        for relay in (False, True):
            plain, published = [], []
            with self.outbox(relay=relay) as outbox:
                for _ in range(BLOCKS):
                    while relay and outbox.status().unsent:
                        time.sleep(0.02)
                    plain += self.times_s(insert_order)
                    published += self.times_s(lambda one, key: outbox.publish(one, self.topic, VALUE, key=key))
            plain_s = statistics.median(plain)
            print(f"publish  {statistics.median(published) / plain_s:.2f} times {plain_s * 1000:.2f} ms, {relay=}")

    def times_s(self, second_write: Callable[[sa.Connection, str], None]) -> Iterator[float]:
        for key in map(str, range(BLOCK_TRANSACTIONS)):
            began = time.perf_counter()
            with self.engine.begin() as connection:
                insert_order(connection, key)
                second_write(connection, key)
            yield time.perf_counter() - began

    def latency(self) -> None:
        times_s = []
        with self.outbox() as outbox, self.mq.subscribe(self.topic, start="earliest") as subscription:
            messages = iter(subscription)
            for key in map(str, range(PROBES)):
                with self.engine.begin() as connection:
                    outbox.publish(connection, self.topic, VALUE, key=key)
                committed = time.perf_counter()
                next(messages)
                times_s.append(time.perf_counter() - committed)
                time.sleep(0.03)
        print(f"latency  {statistics.median(times_s) * 1000:.1f} ms")

    def drain(self) -> None:
        thousand = [columns_for("bench", self.topic, VALUE, key=str(number)) for number in range(1_000)]
        with self.engine.begin() as connection:
            for start in range(0, self.rows, len(thousand)):
                connection.execute(sa.insert(unsent), thousand[: self.rows - start])
        before_mib, began = peak_mib(), time.perf_counter()
        with self.outbox() as outbox:
            while outbox.status().unsent:
                time.sleep(0.25)
            rate = self.rows / (time.perf_counter() - began)
        print(f"drain    {rate:.0f} rows/s, {peak_mib() - before_mib:.0f} MiB more")
        assert sum(1 for _ in self.mq.replay(self.topic)) == self.rows


def insert_order(connection: sa.Connection, _key: str) -> None:
    connection.execute(sa.insert(orders), {"item": VALUE})


def peak_mib() -> float:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024


@contextmanager
def database(url: str | None) -> Iterator[sa.Engine]:
    if url:
        yield sa.create_engine(url)
        return
    from databases.sql_servers import run_postgresql

    with run_postgresql() as server:
        yield sa.create_engine(server.create_database("postgresql+psycopg"))


def main() -> None:
    figures = ("publish", "latency", "drain")
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--database")
    parser.add_argument("--rows", type=int, default=100_000)
    parser.add_argument("--only", nargs="+", choices=figures, default=figures)
    arguments = parser.parse_args()
    with (
        database(arguments.database) as engine,
        target(TargetOptions()) as local,
        corgi.connect_sync(local.native) as mq,
    ):
        metadata.create_all(engine)
        try:
            for figure in arguments.only:
                getattr(Benchmark(engine, mq, local.native, arguments.rows), figure)()
        finally:
            metadata.drop_all(engine)


if __name__ == "__main__":
    main()
