"""The output that the commands for users and tokens share."""

from collections.abc import Sequence
lazy from datetime import datetime

lazy import msgspec

from corgi.cli.output import print_json, print_table
from corgi.cli.terminal import say
lazy from corgi.client.admin.users import UserInfo


def report_user(verb: str, user: UserInfo, output: str, password: str | None = None) -> None:
    """Report a changed user. A generated password is all that goes to stdout, so that a script can capture it."""
    if output == "json":
        print_json(msgspec.to_builtins(user) | ({} if password is None else {"password": password}))
        return
    say(f"{verb} the user {user.name}: {', '.join(user.roles) or 'no roles'}")
    if password is not None:
        say("its password, which cannot be shown again:")
        print(password)


def list_users(users: Sequence[UserInfo], output: str) -> None:
    """Print users as a table or as JSON."""
    if output == "json":
        print_records(users)
    elif users:
        rows = [
            (one.name, one.source, str(one.connections or ""), str(one.bytes_per_s or ""), ", ".join(one.roles))
            for one in users
        ]
        print_table(("user", "source", "connections", "bytes/s", "roles"), rows)
        if rotating := [one.name for one in users if one.has_old_password]:
            say(f"the old password is still accepted for: {', '.join(rotating)}")
    else:
        say("there are no users; add one with: corgi user add NAME")


def print_records(records: object) -> None:
    """Print the SDK's records as JSON."""
    print_json(msgspec.to_builtins(records))


def local_time(time_ms: int) -> str:
    """Format a timestamp for a table."""
    return datetime.fromtimestamp(time_ms / 1000).astimezone().isoformat(" ", "seconds")
