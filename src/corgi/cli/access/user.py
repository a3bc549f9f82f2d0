"""``corgi user``: users, their permissions and quotas, and the audit log."""

import contextlib
import json
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Literal
lazy import secrets
lazy from datetime import datetime
lazy from getpass import getpass

from cyclopts import App, Parameter
lazy import msgspec

from corgi.base.auth.credentials import (
    ITERATIONS_DEFAULT,
    ITERATIONS_MAX,
    ITERATIONS_MIN,
    PASSWORD_BYTES_MAX,
    SALT_BYTES,
    SCRAM_SHA_256,
    SCRAM_SHA_512,
    Credential,
    Derivation,
    credential_of,
)
from corgi.base.errors import CorgiError
from corgi.cli.connection import ClusterOption, call, endpoint_of, run
from corgi.cli.exit_codes import Exit
from corgi.cli.output import OutputOption, print_json, print_table, report_done
from corgi.cli.terminal import say
lazy from corgi.base.auth.providers import OutsideName
lazy from corgi.base.auth.security import check_user_name
lazy from corgi.cli.operations.own_node import load_node, reaching
lazy from corgi.client.admin.users import AuditEntry, Roles, UserInfo
lazy from corgi.client.corgi import Corgi, connect
lazy from corgi.client.transport.write_calls import write_call
lazy from corgi.server.recovery import recovery_token
lazy from corgi.server.runtime.identity.offline import INPUT_BYTES_MAX, check_offline

app = App(
    name="user",
    help="Manage users and their permissions.",
    help_epilogue="""Examples:

corgi user add billing --publish invoices --consume 'orders.*'

corgi user list""",
    help_format="plaintext",
)
Flag = Annotated[bool, Parameter(negative=())]
Patterns = Annotated[list[str], Parameter(negative=())]
_BOTH = (SCRAM_SHA_256, SCRAM_SHA_512)
UserArgument = Annotated[str, Parameter(help="The user.")]


@Parameter(name="*")
@dataclass(frozen=True, kw_only=True)
class RoleOptions:
    """The roles of a user.

    Parameters
    ----------
    publish
        Topics to publish to: a name, or a prefix with * at its end. Repeatable.
    consume
        Topics to consume, in the consumer groups NAME and NAME.*. Repeatable.
    group
        Further consumer groups. Repeatable.
    view_jobs
        Consumer groups whose jobs it may view but not change. Needs --consume. Repeatable.
    transactional_id
        Transactional names beside NAME and NAME.*. Repeatable.
    monitor
        May describe everything, but read no message.
    admin
        May do everything.
    """

    publish: Patterns = field(default_factory=list)
    consume: Patterns = field(default_factory=list)
    group: Patterns = field(default_factory=list)
    view_jobs: Patterns = field(default_factory=list)
    transactional_id: Patterns = field(default_factory=list)
    monitor: Flag = False
    admin: Flag = False

    def roles(self) -> Roles:
        return {
            "publish": self.publish,
            "consume": self.consume,
            "groups": self.group,
            "view_jobs": self.view_jobs,
            "transactional_ids": self.transactional_id,
            "monitor": self.monitor,
            "admin": self.admin,
        }


_NO_ROLES = RoleOptions()


@app.command(help_epilogue="")
def add(
    name: str,
    /,
    *,
    roles: RoleOptions = _NO_ROLES,
    ask_password: Flag = False,
    no_password: Flag = False,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Add a user, and print its generated password.

    Example: corgi user add billing --publish invoices --consume 'orders.*'

    JSON: the user as in corgi user list, with "password" if it was generated

    Parameters
    ----------
    name
        The name to log in with, or a subject or group of an identity provider:
        oidc:PROVIDER:user:SUBJECT or oidc:PROVIDER:group:GROUP.
    ask_password
        Prompt for the password, or read it from the first line of stdin.
    no_password
        The user logs in only by token or certificate.
    """
    if ask_password and no_password:
        raise CorgiError("invalid-argument", "--ask-password and --no-password exclude each other")
    outside = OutsideName.parse(name)
    is_outside = outside is not None and outside.is_well_formed and not ask_password
    password = None if no_password or is_outside else _new_password(ask=ask_password)
    user = call(cluster, lambda mq: mq.users.add(name, password=password, **roles.roles()))
    _show("added", user, output, None if ask_password else password)
    return Exit.OK


@app.command(name="list", help_epilogue="")
def list_(*, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """List the users and their roles.

    Example: corgi user list

    JSON: [{"name", "admin", "mechanisms", "source", "permissions", "roles",
    "connections", "bytes_per_s", "has_old_password"}]
    """
    _list(call(cluster, lambda mq: mq.users.list()), output)
    return Exit.OK


@app.command(help_epilogue="")
def grant(
    name: UserArgument,
    /,
    *,
    roles: RoleOptions = _NO_ROLES,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Give a user further roles.

    Example: corgi user grant billing --consume refunds --group accounting

    JSON: the user as in corgi user list
    """
    _require(roles)
    _show("changed", call(cluster, lambda mq: mq.users.grant(name, **roles.roles())), output)
    return Exit.OK


@app.command(help_epilogue="")
def revoke(
    name: UserArgument,
    /,
    *,
    roles: RoleOptions = _NO_ROLES,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Take roles from a user, at once and on open connections too.

    Example: corgi user revoke billing --consume refunds

    JSON: the user as in corgi user list
    """
    _require(roles)
    _show("changed", call(cluster, lambda mq: mq.users.revoke(name, **roles.roles())), output)
    return Exit.OK


@app.command(help_epilogue="")
def remove(name: UserArgument, /, *, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """Remove a user with its rules and tokens, and close its connections.

    Example: corgi user remove billing

    JSON: {"removed"}
    """
    call(cluster, lambda mq: mq.users.remove(name))
    report_done(output, {"removed": name}, f"removed the user {name}")
    return Exit.OK


@app.command(name="lock-out", help_epilogue="")
def lock_out(name: str, /, *, undo: Flag = False, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """Close the connections of a provider's subject, and refuse its tokens.

    Example: corgi user lock-out oidc:corp:user:ada

    JSON: {"user", "locked_out"}

    Parameters
    ----------
    name
        The subject, as the audit log names it.
    undo
        Let the subject log in again.
    """
    call(cluster, lambda mq: mq.users.unlock(name) if undo else mq.users.lock_out(name))
    text = f"{name} may log in again" if undo else f"{name} is locked out"
    report_done(output, {"user": name, "locked_out": not undo}, text)
    return Exit.OK


@app.command(name="check-token", help_epilogue="")
def check_token(*, config: Path, output: OutputOption = "table") -> int:
    """Check the access token on stdin against a node's identity providers.

    It fetches the provider's keys, and needs no running node.

    Example: corgi user check-token --config node-1.toml < token.txt

    JSON: {"user", "groups", "person", "not_before_ms", "expires_ms",
    "omits_groups"}

    Parameters
    ----------
    config
        The node's configuration.
    """
    providers = load_node(config).identity_providers
    token = b"" if sys.stdin is None else sys.stdin.buffer.readline(INPUT_BYTES_MAX).strip()
    identity = check_offline(token, providers)
    if output == "json":
        print_json(identity._asdict())
        return Exit.OK
    say(f"the token is valid until {local_time(identity.expires_ms)}; it has the roles of these users, if they exist:")
    for name in (identity.user, *identity.groups):
        print(name)
    if identity.omits_groups:
        say("the token omits its groups, so the nodes refuse it if a group of its provider has a deny rule")
    return Exit.OK


@app.command(name="password", help_epilogue="")
def password_(
    name: UserArgument,
    /,
    *,
    ask_password: Flag = False,
    keep_old: Flag = False,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Replace a user's password, and print the generated one.

    This revokes the user's tokens and closes its connections, unless you add --keep-old.

    Example: corgi user password billing

    JSON: the user as in corgi user list, with "password" if it was generated

    Parameters
    ----------
    ask_password
        Prompt for the password, or read it from the first line of stdin.
    keep_old
        Rotate without an interruption: also accept the current password for 7 days, or until corgi user
        drop-old-password.
    """
    password = _new_password(ask=ask_password)

    @write_call
    async def work(mq: Corgi) -> UserInfo:
        await mq.users.set_password(name, password, keep_old=keep_old)
        return await mq.users.describe(name)

    _show("changed", call(cluster, work), output, None if ask_password else password)
    return Exit.OK


@app.command(name="drop-old-password", help_epilogue="")
def drop_old_password(name: UserArgument, /, *, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """Stop accepting the password that --keep-old has kept.

    Example: corgi user drop-old-password billing

    JSON: {"user", "has_old_password"}
    """
    call(cluster, lambda mq: mq.users.drop_old_password(name))
    report_done(output, {"user": name, "has_old_password": False}, f"{name} has only its current password")
    return Exit.OK


@app.command(help_epilogue="")
def quota(
    name: UserArgument,
    /,
    *,
    connections: int | None = None,
    bytes_per_s: int | None = None,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Limit a user on each node. The value 0 removes a limit.

    Example: corgi user quota billing --connections 50 --bytes-per-s 10000000

    JSON: the user as in corgi user list

    Parameters
    ----------
    connections
        Maximum number of connections. A client has one to each node.
    bytes_per_s
        Maximum traffic, in both directions together.
    """
    user = call(cluster, lambda mq: mq.users.set_quota(name, connections=connections, bytes_per_s=bytes_per_s))
    if output == "json":
        print_records(user)
    else:
        _list([user], output)
    return Exit.OK


@app.command(name="import", help_epilogue="")
def import_(*, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """Move the users and acls of the configuration files into the cluster.

    The files are ignored afterwards. If they have no acls, their users become
    administrators, since they could do everything before.

    Example: corgi user import

    JSON: as for corgi user list
    """
    _list(call(cluster, lambda mq: mq.users.import_file_users()), output)
    return Exit.OK


@app.command(help_epilogue="")
def whoami(*, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """Show your user and its roles.

    Example: corgi user whoami

    JSON: {"user", "method", "admin", "enforced", "token", "permissions", "roles",
    "person", "claims": [{"claim", "user", "roles"}]}
    """
    me = call(cluster, lambda mq: mq.whoami())
    if output == "json":
        print_records(me)
    else:
        if me.claims:
            say(f"logged in through an identity provider as {me.person or me.user}")
            rows = [(claim.claim, claim.user, ", ".join(claim.roles) or "none") for claim in me.claims]
            print_table(("claim", "user", "roles"), rows)
        else:
            print_table(("user", "login", "roles"), [(me.user, me.method, ", ".join(me.roles))])
        if not me.enforced:
            say("this node does not require authentication, so everything is allowed")
    return Exit.OK


@app.command(help_epilogue="")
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


@app.command(help_epilogue="")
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


@app.command(help_epilogue="")
def recover(
    name: str,
    /,
    *,
    config: Path | None = None,
    data: Path | None = None,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Regain access: make NAME an administrator with a new password.

    Run it on a node's machine while the cluster is running. Write access to the
    data folder takes the place of a login.

    Example: corgi user recover admin --config /etc/corgi/corgi.toml

    JSON: the user as in corgi user list, with "password"

    Parameters
    ----------
    name
        The user, who is added if necessary.
    config
        The node's configuration, which gives its data folder, address and CA.
    data
        The data folder of the node that --cluster names.
    """
    check_user_name(name)
    password = _new_password(ask=False)
    node = None if config is None else load_node(config, data)
    if (data := data if node is None else Path(node.data)) is None:
        hint = "pass the node's configuration with --config, or its data folder with --data"
        raise CorgiError("invalid-argument", "a recovery needs a node on this machine", hint=hint)
    if not (data / "node.json").is_file():
        raise CorgiError(
            "invalid-argument", f"{data} is not a readable data folder", hint="run this as the node's user"
        )
    with recovery_token(data) as token, contextlib.nullcontext(None) if node is None else reaching(node) as address:
        user = run(_recover(cluster or address, token, name, password))
    _show("recovered", user, output, password)
    return Exit.OK


async def _recover(cluster: str | None, token: str, name: str, password: str) -> UserInfo:
    @write_call
    async def recover(mq: Corgi) -> UserInfo:
        if all(user.name != name for user in await mq.users.list()):
            return await mq.users.add(name, password=password, admin=True)
        await mq.users.set_password(name, password)
        return await mq.users.grant(name, admin=True)

    endpoint = endpoint_of(cluster)
    async with connect(endpoint.servers, tls=endpoint.tls, token=token) as mq:
        return await recover(mq)


@app.command(help_epilogue="")
def entry(
    name: str,
    /,
    *,
    mechanism: Literal["SCRAM-SHA-256", "SCRAM-SHA-512"] | None = None,
    iterations: int = ITERATIONS_DEFAULT,
    superuser: Annotated[bool, Parameter(negative=())] = False,
    output: OutputOption = "table",
) -> int:
    """Print a [[users]] entry for the configuration file of every node.

    The file must also set authentication, and give the user [[acls]] or --superuser.

    On a terminal, the command prompts for the password twice. Otherwise it reads
    the first line of stdin. The entry holds salted SCRAM keys, not the password.

    Examples:

    corgi user entry alice >> node-1.toml
    corgi user entry admin --superuser < password.txt

    JSON: {"name", "credentials": ["SCRAM-SHA-256$ITERATIONS:SALT$KEY:KEY", …],
    "superuser"}

    Parameters
    ----------
    name
        The user name that clients authenticate with.
    mechanism
        Create credentials for this mechanism only. Default: both.
    iterations
        Key derivation iterations, 4096 to 200000. More make guessing slower.
    superuser
        Exempt the user from ACLs.
    """
    check_user_name(name)
    if not ITERATIONS_MIN <= iterations <= ITERATIONS_MAX:
        message = f"--iterations {iterations}: expected {ITERATIONS_MIN} to {ITERATIONS_MAX}"
        raise CorgiError("invalid-argument", message)
    password = _password()
    credentials = [str(_credential(one, password, iterations)) for one in ((mechanism,) if mechanism else _BOTH)]
    if output == "json":
        print_json({"name": name, "credentials": credentials, "superuser": superuser})
        return Exit.OK
    listed = ",\n".join([f"    {json.dumps(one)}" for one in credentials])
    print(f"\n[[users]]\nname = {json.dumps(name, ensure_ascii=False)}\ncredentials = [\n{listed},\n]")
    if superuser:
        print("superuser = true")
    return Exit.OK


def print_records(records: object) -> None:
    """Print the SDK's records as JSON."""
    print_json(msgspec.to_builtins(records))


def local_time(time_ms: int) -> str:
    """Format a timestamp for a table."""
    return datetime.fromtimestamp(time_ms / 1000).astimezone().isoformat(" ", "seconds")


def _actor(entry: AuditEntry) -> str:
    return f"{entry.person} ({entry.user})" if entry.person else entry.user


def _require(roles: RoleOptions) -> None:
    if roles == _NO_ROLES:
        raise CorgiError("invalid-argument", "no role is given", hint="name one, for example: --consume 'orders.*'")


def _show(verb: str, user: UserInfo, output: str, password: str | None = None) -> None:
    """Report a changed user. A generated password is all that goes to stdout, so that a script can capture it."""
    if output == "json":
        print_json(msgspec.to_builtins(user) | ({} if password is None else {"password": password}))
        return
    say(f"{verb} the user {user.name}: {', '.join(user.roles) or 'no roles'}")
    if password is not None:
        say("its password, which cannot be shown again:")
        print(password)


def _list(users: Sequence[UserInfo], output: str) -> None:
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


def _new_password(*, ask: bool) -> str:
    return _password().decode(errors="surrogateescape") if ask else secrets.token_hex(SALT_BYTES)


def _password() -> bytes:
    if sys.stdin is not None and sys.stdin.isatty():
        password = getpass("password: ", stream=sys.stderr).encode(errors="surrogateescape")
        if getpass("repeat password: ", stream=sys.stderr).encode(errors="surrogateescape") != password:
            raise CorgiError("invalid-argument", "the passwords do not match", hint="run the command again")
    else:  # raw bytes, independent of the locale
        password = b"" if sys.stdin is None else sys.stdin.buffer.readline(2 * PASSWORD_BYTES_MAX).rstrip(b"\r\n")
    if not password or b"\0" in password or len(password) > PASSWORD_BYTES_MAX:
        raise CorgiError(
            "invalid-argument",
            f"a password must have 1 to {PASSWORD_BYTES_MAX} bytes and no NUL",
            hint="pass the password as the first line of stdin",
        )
    return password


def _credential(mechanism: str, password: bytes, iterations: int) -> Credential:
    return credential_of(Derivation(mechanism, password, secrets.token_bytes(SALT_BYTES), iterations))
