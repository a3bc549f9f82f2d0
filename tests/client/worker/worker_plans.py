"""The plan of a worker, for tests that do not use the command line."""

from corgi.client.worker.messages import Plan

DEFAULTS = {
    "function": "app:serve",
    "cluster": None,
    "connection": {},
    "processes": 1,
    "grace_s": 30.0,
    "memory_bytes_max": None,
    "stuck_s": 60.0,
    "slow_s": 60.0,
    "log_jobs": False,
    "log_format": "text",
    "log_level": "info",
    "reload": False,
}


def plan(**options):
    return Plan(**DEFAULTS | options)


def events(caplog, name):
    """Return the fields of the logged events with this name."""
    return [record.facts for record in caplog.records if record.msg == name]
