"""What Sentry's own SDK receives from a worker."""

import pytest
from host_programs import output_of

pytestmark = pytest.mark.long


def test_sentry_gets_each_failed_job_once_with_its_id(servers, name):
    ids, events = output_of("sentry_jobs.py", servers, name)
    names = {id_: kind for kind, id_ in ids.items()}
    assert [(names[event["corgi.job_id"]], event["type"], event.get("customer")) for event in events] == [
        ("handler", "LookupError", None),
        ("batch", "LookupError", None),
        ("coroutine", "ZeroDivisionError", "ada"),
        ("plain", "KeyError", None),
        ("changing", "ConnectionError", None),
        ("changing", "ValueError", None),
        ("unencodable", "Rejected", None),
        ("own_task", "IndexError", None),
        ("escaping", "OSError", None),
    ]
    assert not any(event["handled"] for event in events)
