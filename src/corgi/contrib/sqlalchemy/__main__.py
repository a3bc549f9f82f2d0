"""``python -m corgi.contrib.sqlalchemy``: the status of a stored outbox, a relay, or an operator's confirmation."""

import argparse
import logging
import os
import sys

import msgspec
import sqlalchemy as sa

from corgi import CorgiError
from corgi.contrib.sqlalchemy.stored_outbox import StoredOutbox
from corgi.contrib.sqlalchemy.stored_table import StoredTable, stored_outbox_table
from corgi.contrib.stored_outbox.rows import TABLE
from corgi.contrib.stored_outbox.threaded import wait_for_signal


def main() -> int:
    """Run the command. Return 1 if the status has refused rows."""
    parser = argparse.ArgumentParser(
        prog="python -m corgi.contrib.sqlalchemy",
        description="Print the backlog of a stored outbox as JSON, or relay its messages until SIGTERM or Ctrl-C. "
        "With confirm, relays send the rows about which the journal no longer knows.",
    )
    url = os.environ.get("DATABASE_URL")
    parser.add_argument("action", choices=("status", "relay", "confirm"))
    parser.add_argument("--database", default=url, required=not url, help="a URL (default: $DATABASE_URL)")
    parser.add_argument("--producer", required=True, help="the producer name of the outbox")
    parser.add_argument("--table", default=TABLE, help="default: %(default)s")
    parser.add_argument("--schema", help="the schema of the table")
    options = parser.parse_args()
    logging.basicConfig()
    table = stored_outbox_table(sa.MetaData(schema=options.schema), options.table)
    engine = sa.create_engine(options.database)
    if options.action == "confirm":
        with engine.connect() as connection, StoredTable(engine, table, options.producer).begin(connection) as rows:
            rows.confirm()
        return 0
    outbox = StoredOutbox(engine, table, producer=options.producer)
    if options.action == "relay":
        with outbox:
            wait_for_signal()
        return 0
    status = outbox.status()
    sys.stdout.write(f"{msgspec.json.encode(status).decode()}\n")
    return int(status.refused > 0)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (CorgiError, sa.exc.SQLAlchemyError) as error:
        sys.exit(f"error: {error}")
