"""Django's settings for the databases of the tests."""

from waiting import PATIENCE_S

SERIALIZABLE = 4  # psycopg's number
ENGINES = {"sqlite": "sqlite3", "postgresql": "postgresql", "mysql": "mysql"}
OPTIONS = {
    "sqlite": {"timeout": PATIENCE_S, "transaction_mode": "IMMEDIATE"},
    "postgresql": {"isolation_level": SERIALIZABLE},
    "mysql": {"isolation_level": "serializable"},
}


def database_settings(url, options):
    backend = url.get_backend_name()
    address = {"NAME": url.database, "USER": url.username, "HOST": url.host, "PORT": url.port}
    return {"ENGINE": f"django.db.backends.{ENGINES[backend]}", "OPTIONS": OPTIONS[backend] | options, **address}
