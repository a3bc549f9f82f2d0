"""No seat or payment of the travel example is lost or doubled, through kills and a deploy. ``-s`` shows the figures."""

import asyncio
from contextlib import closing
from pprint import pprint

import pytest
import sqlalchemy as sa
from travel_trial import Agency, Trial

from databases.sql_servers import run_postgresql
from process_cluster import ProcessCluster

pytestmark = [pytest.mark.campaign, pytest.mark.integration("postgresql"), pytest.mark.real_processes]
BOOKINGS = 500


@pytest.mark.timeout(1800)
def test_ledger_balances_after_kills_and_a_deploy(tmp_path):
    with run_postgresql() as postgresql, ProcessCluster(tmp_path / "cluster", groups=3) as cluster:
        url = postgresql.create_database("postgresql+psycopg")
        engine = sa.create_engine(url, poolclass=sa.NullPool)
        with closing(Agency(tmp_path, cluster, url)) as agency:
            trial = Trial(agency, cluster, postgresql, BOOKINGS)
            try:
                asyncio.run(trial.run(agency.start(), engine))
            finally:
                pprint(figures := trial.figures(engine))  # noqa: T203 - the trial's report
                pprint(discrepancies := trial.discrepancies(engine))  # noqa: T203
    assert discrepancies == []
    assert figures["payments by path"].keys() == {"old", "new"}
