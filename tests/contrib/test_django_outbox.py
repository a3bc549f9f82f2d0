"""Django's option OUTBOX on real databases. The checks are in ``django_outbox_scenario``."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from uuid import uuid4

import pytest
import sqlalchemy as sa

from waiting import PATIENCE_S

pytestmark = pytest.mark.long

HERE = Path(__file__).parent
SERIALIZABLE = 4  # psycopg's number
SLOW = [pytest.param(part, marks=pytest.mark.extended) for part in ("kills", "pauses")]


def database_settings(engine):
    url = engine.url
    if engine.dialect.name == "sqlite":
        options = {"timeout": PATIENCE_S, "transaction_mode": "IMMEDIATE"}
        return {"ENGINE": "django.db.backends.sqlite3", "NAME": url.database, "OPTIONS": options}
    with engine.begin() as connection:
        connection.execute(sa.text("DROP TABLE IF EXISTS corgi_outbox, django_migrations"))
    engine.dispose()  # a database can be copied only while it has no other connection
    address = {"NAME": url.database, "USER": url.username, "HOST": url.host, "PORT": url.port}
    return {"ENGINE": "django.db.backends.postgresql", "OPTIONS": {"isolation_level": SERIALIZABLE}, **address}


@pytest.mark.parametrize("part", ["transactions", "delays", "tables", *SLOW])
def test_a_task_runs_once_if_its_transaction_commits(servers, engine, part):
    environment = os.environ | {
        "CORGI_CLUSTER": servers,
        "OUTBOX_DATABASE": json.dumps(database_settings(engine)),
        "OUTBOX_PREFIX": uuid4().hex,
        "PYTHONPATH": os.pathsep.join((str(HERE), str(HERE.parent), os.environ.get("PYTHONPATH", ""))),
    }
    program = [sys.executable, "-c", f"import django_outbox_scenario as scenario; scenario.check({part!r})"]
    done = subprocess.run(program, env=environment, capture_output=True, text=True, timeout=2 * PATIENCE_S, check=False)
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr, done.stderr
