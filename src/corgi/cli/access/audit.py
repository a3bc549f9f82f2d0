"""``corgi user denials`` and ``corgi user audit``: what users were refused, and what they have changed."""

from corgi.cli.access.reports import local_time, print_records
from corgi.cli.connection import ClusterOption, call
from corgi.cli.exit_codes import Exit
from corgi.cli.output import OutputOption, print_table
from corgi.cli.terminal import say
lazy from corgi.client.admin.users import AuditEntry


def denials(*, limit: int = 20, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """List recent denials and failed logins, newest first.

    Example: corgi user denials

    JSON: [{"time_ms", "node", "user", "address", "request", "operation",
    "resource", "name", "count", "enforced"}]

    Parameters
    ----------
    limit
        Maximum number of rows.
    """
    found = call(cluster, lambda mq: mq.users.denials(limit))
    if output == "json":
        print_records(found)
    elif found:
        rows = [
            (
                local_time(one.time_ms), one.user, one.address, " ".join(filter(None, (one.operation, one.resource))),
                one.name, str(one.count), "denied" if one.enforced else "allowed (audit)",
            )
            for one in found
        ]  # fmt: skip
        print_table(("last", "user", "address", "operation", "name", "count", "result"), rows)
    else:
        say("nothing was denied since the nodes started")
    return Exit.OK


def audit(*, limit: int = 20, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """List administrative changes, newest first.

    Example: corgi user audit --limit 100

    JSON: [{"time_ms", "user", "address", "action", "subject", "detail", "person"}]

    Parameters
    ----------
    limit
        Maximum number of rows.
    """
    found = call(cluster, lambda mq: mq.users.audit(limit))
    if output == "json":
        print_records(found)
    elif found:
        rows = [
            (local_time(entry.time_ms), _actor(entry), entry.action, entry.subject, entry.detail) for entry in found
        ]
        print_table(("time", "user", "action", "subject", "detail"), rows)
    else:
        say("the audit log is empty; it starts with the first user")
    return Exit.OK


def _actor(entry: AuditEntry) -> str:
    return f"{entry.person} ({entry.user})" if entry.person else entry.user
