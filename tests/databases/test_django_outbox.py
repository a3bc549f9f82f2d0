"""Django's option OUTBOX on real databases. The checks are in ``django_outbox_scenario``."""

import json
import os
import subprocess
import sys
from pathlib import Path
from uuid import uuid4

import pytest

from databases.django_databases import database_settings
from databases.sql_servers import case
from waiting import PATIENCE_S

pytestmark = pytest.mark.long

HERE = Path(__file__).parent
SQLITE, POSTGRESQL, MYSQL = "sqlite+pysqlite", "postgresql+psycopg", "mysql+pymysql"
MYSQL_IN_CAMPAIGN = [pytest.mark.integration("mariadb"), pytest.mark.campaign]


@pytest.mark.parametrize("driver", [case(SQLITE), case(POSTGRESQL), case(MYSQL)])
@pytest.mark.parametrize("part", ["transactions", "tables"])
def test_a_task_runs_once_if_its_transaction_commits(servers, url, part):
    check(servers, url, part)


@pytest.mark.parametrize("driver", [case(SQLITE)])
def test_a_task_keeps_its_delay(servers, url):
    check(servers, url, "delays")


@pytest.mark.extended
@pytest.mark.parametrize("driver", [case(SQLITE), case(POSTGRESQL), pytest.param(MYSQL, marks=MYSQL_IN_CAMPAIGN)])
@pytest.mark.parametrize("part", ["kills", "pauses"])
def test_a_task_runs_once_if_its_process_stops(servers, url, part):
    check(servers, url, part)


@pytest.mark.parametrize("driver", [case(POSTGRESQL)])
def test_a_pool_of_one_connection_suffices(servers, url):
    check(servers, url, "pool", pool={"min_size": 1, "max_size": 1})


@pytest.mark.parametrize(("driver", "level"), [case(MYSQL, "read uncommitted"), case(MYSQL, "serializable")])
def test_open_transaction_delays_no_task(servers, url, level):
    check(servers, url, "open_transaction", isolation_level=level)


def check(servers, url, part, **options):
    environment = os.environ | {
        "CORGI_CLUSTER": servers,
        "OUTBOX_DATABASE": json.dumps(database_settings(url, options)),
        "OUTBOX_PREFIX": uuid4().hex,
        "PYTHONPATH": os.pathsep.join((str(HERE), str(HERE.parent), os.environ.get("PYTHONPATH", ""))),
    }
    program = [sys.executable, "-c", f"import django_outbox_scenario as scenario; scenario.check({part!r})"]
    done = subprocess.run(program, env=environment, capture_output=True, text=True, timeout=2 * PATIENCE_S, check=False)
    assert done.returncode == 0, done.stderr
    assert "Traceback" not in done.stderr, done.stderr
