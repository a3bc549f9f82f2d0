"""A broker, and a fresh database for each test. Parametrize ``driver`` with ``sql_servers.case``, and use ``url``."""

from collections.abc import Iterator
from pathlib import Path
from uuid import uuid4

import pytest
import sqlalchemy as sa

from corgi.client.blocking.loop_thread import LoopThread
from corgi.testing.embedded import Broker
from databases.sql_servers import SERVER_OF_BACKEND, Server, backend_of, run_mariadb, run_postgresql
from waiting import PATIENCE_S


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
def name() -> str:
    """A topic's name that no other test uses."""
    return f"topic-{uuid4().hex}"


@pytest.fixture(scope="session")
def postgresql() -> Iterator[Server]:
    with run_postgresql() as server:
        yield server


@pytest.fixture(scope="session")
def mariadb() -> Iterator[Server]:
    with run_mariadb() as server:
        yield server


@pytest.fixture
def url(request: pytest.FixtureRequest, driver: str, tmp_path: Path) -> Iterator[sa.URL]:
    """The URL of an empty database, for the test's parameter ``driver``."""
    backend = backend_of(driver)
    if backend == "sqlite":
        yield sa.make_url(f"{driver}:///{tmp_path}/database.sqlite?timeout={PATIENCE_S}")
        return
    server = request.getfixturevalue(SERVER_OF_BACKEND[backend])
    created = server.create_database(driver)
    yield created
    if backend == "postgresql":  # each takes 7 MB
        server.execute(f"DROP DATABASE {created.database} WITH (FORCE)")
