"""``corgi user``: managing users, their permissions and their quotas."""

from dataclasses import dataclass, field
from typing import Annotated

from cyclopts import App, Parameter

from corgi.base.errors import CorgiError
from corgi.cli.access import audit, node_files
from corgi.cli.access.passwords import new_password
from corgi.cli.access.reports import list_users, print_records, report_user
from corgi.cli.connection import ClusterOption, call
from corgi.cli.exit_codes import Exit
from corgi.cli.output import OutputOption, print_table, report_done
from corgi.cli.terminal import say
lazy from corgi.base.auth.providers import OutsideName
lazy from corgi.client.admin.users import Roles, UserInfo
lazy from corgi.client.corgi import Corgi
lazy from corgi.client.transport.write_calls import write_call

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
    password = None if no_password or is_outside else new_password(ask=ask_password)
    user = call(cluster, lambda mq: mq.users.add(name, password=password, **roles.roles()))
    report_user("added", user, output, None if ask_password else password)
    return Exit.OK


@app.command(name="list", help_epilogue="")
def list_(*, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """List the users and their roles.

    Example: corgi user list

    JSON: [{"name", "admin", "mechanisms", "source", "permissions", "roles",
    "connections", "bytes_per_s", "has_old_password"}]
    """
    list_users(call(cluster, lambda mq: mq.users.list()), output)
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
    report_user("changed", call(cluster, lambda mq: mq.users.grant(name, **roles.roles())), output)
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
    report_user("changed", call(cluster, lambda mq: mq.users.revoke(name, **roles.roles())), output)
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
    password = new_password(ask=ask_password)

    @write_call
    async def work(mq: Corgi) -> UserInfo:
        await mq.users.set_password(name, password, keep_old=keep_old)
        return await mq.users.describe(name)

    report_user("changed", call(cluster, work), output, None if ask_password else password)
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
        list_users([user], output)
    return Exit.OK


@app.command(name="import", help_epilogue="")
def import_(*, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """Move the users and acls of the configuration files into the cluster.

    The files are ignored afterwards. If they have no acls, their users become
    administrators, since they could do everything before.

    Example: corgi user import

    JSON: as for corgi user list
    """
    list_users(call(cluster, lambda mq: mq.users.import_file_users()), output)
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


for _command in (node_files.check_token, audit.denials, audit.audit, node_files.recover, node_files.entry):
    app.command(_command, help_epilogue="")


def _require(roles: RoleOptions) -> None:
    if roles == _NO_ROLES:
        raise CorgiError("invalid-argument", "no role is given", hint="name one, for example: --consume 'orders.*'")
