"""Private PostgreSQL and MariaDB servers on the loopback, and the usual drivers of each database."""

import os
import shutil
import signal
import socket
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from uuid import uuid4

import pytest
import sqlalchemy as sa

from suites.requirements import mariadb_server, postgres_programs
from waiting import PATIENCE_S, eventually_sync

SYNC_DRIVERS = ("sqlite+pysqlite", "postgresql+psycopg", "postgresql+psycopg2", "mysql+pymysql")
ASYNC_DRIVERS = ("sqlite+aiosqlite", "postgresql+psycopg_async", "postgresql+asyncpg", "mysql+aiomysql")
SERVER_OF_BACKEND = {"postgresql": "postgresql", "mysql": "mariadb", "mariadb": "mariadb"}
_PLAIN_DRIVERS = {"sqlite": "pysqlite", "postgresql": "psycopg", "mysql": "pymysql", "mariadb": "pymysql"}
_OWNER = "nobody" if os.geteuid() == 0 else None  # both servers refuse to run as root


def backend_of(driver: str) -> str:
    return driver.partition("+")[0]


def case(driver: str, *values: object):
    """Return the parameters ``driver, *values``, marked with the server that the driver needs."""
    server = SERVER_OF_BACKEND.get(backend_of(driver))
    marks = [pytest.mark.integration(server)] if server else []
    return pytest.param(driver, *values, marks=marks, id="-".join(map(str, (driver, *values))))


def plain_url(url: sa.URL) -> sa.URL:
    """Return the URL of the same database with a synchronous driver."""
    backend = url.get_backend_name()
    return url.set(drivername=f"{backend}+{_PLAIN_DRIVERS[backend]}")


class Server:
    """A running server. ``url`` is for administration, and ``process`` ends at once on ``crash_signal``."""

    def __init__(self, url: str, launch: Callable[[], subprocess.Popen], crash_signal: int) -> None:
        self.url = sa.make_url(url)
        self.process = launch()
        self._launch = launch
        self._crash_signal = crash_signal
        self._engine = sa.create_engine(url, poolclass=sa.NullPool, isolation_level="AUTOCOMMIT")

    def execute(self, statement: str) -> list[sa.Row]:
        with self._engine.connect() as connection:
            result = connection.execute(sa.text(statement))
            return list(result) if result.returns_rows else []

    def create_database(self, driver: str) -> sa.URL:
        name = f"test_{uuid4().hex}"
        self.execute(f"CREATE DATABASE {name}")
        return self.url.set(drivername=driver, database=name)

    def crash(self) -> None:
        self.process.send_signal(self._crash_signal)
        self.process.wait(PATIENCE_S)

    def restart(self) -> None:
        """Start again after a crash, on the same port, and wait until the recovery has ended."""
        self.process = self._launch()
        eventually_sync(lambda: _answers(self))

    def promote(self) -> None:
        """Make a replica of PostgreSQL writable."""
        self.execute("SELECT pg_promote()")


@contextmanager
def run_postgresql(copy_of: Server | None = None) -> Iterator[Server]:
    """Run a new server, or a read-only replica of ``copy_of`` that receives no later change."""
    programs = postgres_programs()
    with _folder() as folder:
        data = folder / "data"
        if copy_of is None:
            _run(folder, programs / "initdb", "-D", data, "-U", "corgi", "-A", "trust", "-E", "UTF8", "--no-sync")
        else:
            source = f"host=127.0.0.1 port={copy_of.url.port} user=corgi"
            _run(folder, programs / "pg_basebackup", "-D", data, "-d", source, "-c", "fast", "--no-sync")
            (data / "standby.signal").touch()
        port = _free_port()
        command = [programs / "postgres", "-D", data, "-h", "127.0.0.1", "-p", str(port), "-k", folder]
        command += ["--fsync=off", "--deadlock_timeout=200ms"]
        yield from _serve(folder, command, f"postgresql+psycopg://corgi@127.0.0.1:{port}/postgres", signal.SIGQUIT)


@contextmanager
def run_mariadb() -> Iterator[Server]:
    """Run MariaDB, or the MySQL server whose path is in the variable MYSQLD."""
    mysql = os.environ.get("MYSQLD")
    with _folder() as folder:
        _run(folder, "mkdir", "data")
        command = [mysql or mariadb_server(), "--no-defaults", f"--datadir={folder}/data", f"--tmpdir={folder}"]
        if mysql:
            _run(folder, *command, "--initialize-insecure")
            command += ["--mysqlx=off", "--sync-binlog=0"]
        else:
            command += ["--skip-grant-tables", "--innodb-log-file-size=8M"]
        port = _free_port()
        command += ["--bind-address=127.0.0.1", f"--port={port}", f"--socket={folder}/socket"]
        command += ["--character-set-server=utf8mb4", "--innodb-flush-log-at-trx-commit=0"]
        yield from _serve(folder, command, f"mysql+pymysql://root@127.0.0.1:{port}", signal.SIGKILL)


@contextmanager
def _folder() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="corgi-sql-") as folder:  # pytest's own are closed to other users
        if _OWNER:
            shutil.chown(folder, _OWNER)
        yield Path(folder)


def _run(folder: Path, *command: str | Path) -> None:
    subprocess.run(command, check=True, user=_OWNER, cwd=folder, stdout=subprocess.DEVNULL)


def _free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return probe.getsockname()[1]


def _serve(folder: Path, command: list, url: str, crash_signal: int) -> Iterator[Server]:
    log = folder / "log"

    def launch() -> subprocess.Popen:
        with log.open("a") as output:
            return subprocess.Popen(command, user=_OWNER, cwd=folder, stderr=output)

    server = Server(url, launch, crash_signal)
    try:
        eventually_sync(lambda: server.process.poll() is not None or _answers(server), log.read_text)
        assert server.process.poll() is None, log.read_text()
        yield server
    finally:
        server.crash()


def _answers(server: Server) -> bool:
    try:
        server.execute("SELECT 1")
    except sa.exc.OperationalError:
        return False
    return True
