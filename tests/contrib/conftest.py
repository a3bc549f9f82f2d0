"""A broker, and a database of each kind: SQLite, and PostgreSQL where its server is installed."""

from collections.abc import Iterator
from pathlib import Path

import pytest
import sqlalchemy as sa

from corgi.client.blocking.loop_thread import LoopThread
from corgi.contrib.jobs import workers
from corgi.testing.embedded import Broker
from databases.sql_servers import run_postgresql
from waiting import PATIENCE_S


@pytest.fixture(scope="module")
def patient_adapters() -> Iterator[None]:
    """Lengthen the timeouts with which the adapters make a web request fail within seconds."""
    with pytest.MonkeyPatch.context() as patch:
        for option in workers.TIMEOUTS:
            patch.setitem(workers.TIMEOUTS, option, PATIENCE_S)
        for constant in ("backend.UNAVAILABLE_S", "outages.RECONNECT_S", "publications.OVERDUE_S", "sources.GET_S"):
            patch.setattr(f"corgi.contrib.celery.{constant}", PATIENCE_S)
        patch.setattr("corgi.contrib.celery.backend.FORGET_S", PATIENCE_S)
        yield


@pytest.fixture(scope="module")
def servers() -> Iterator[str]:
    thread = LoopThread()
    broker = Broker()
    try:
        thread.call(broker.start)
        yield broker.servers
        thread.call(broker.stop)
    finally:
        thread.close()


@pytest.fixture
def name(request: pytest.FixtureRequest) -> str:
    """A topic's name that no other test uses."""
    return "".join(c if c.isalnum() else "-" for c in request.node.name)


@pytest.fixture(scope="session")
def postgres() -> Iterator[str]:
    """The URL of a private server."""
    with run_postgresql() as server:
        yield str(server.url)


@pytest.fixture(params=["sqlite", pytest.param("postgresql", marks=pytest.mark.integration("postgresql"))])
def engine(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[sa.Engine]:
    """An empty database with a table ``results``, which takes every result as often as it comes."""
    if request.param == "sqlite":
        url = f"sqlite:///{tmp_path}/database.sqlite?timeout={PATIENCE_S}"
    else:
        url = request.getfixturevalue("postgres")
    made = sa.create_engine(url)
    metadata.drop_all(made)
    with made.begin() as connection:
        connection.execute(sa.text("DROP TABLE IF EXISTS corgi_checkpoints"))
        connection.execute(sa.text("DROP TABLE IF EXISTS corgi_checkpoints_history"))
        connection.execute(sa.text("DROP TABLE IF EXISTS corgi_checkpoints_letters"))
    metadata.create_all(made)
    yield made
    made.dispose()


metadata = sa.MetaData()
results = sa.Table(
    "results",
    metadata,
    sa.Column("number", sa.Integer, primary_key=True),
    sa.Column("partition_number", sa.Integer, nullable=False),
    sa.Column("message_offset", sa.BigInteger, nullable=False),
    sa.Column("value", sa.String(100), nullable=False),
)
