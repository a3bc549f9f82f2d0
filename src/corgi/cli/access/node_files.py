"""The commands of ``corgi user`` that work with a node's configuration or data folder, and need no login."""

import contextlib
import json
import sys
from pathlib import Path
from typing import Annotated, Literal

from cyclopts import Parameter

from corgi.base.auth.credentials import ITERATIONS_DEFAULT, ITERATIONS_MAX, ITERATIONS_MIN, SCRAM_SHA_256, SCRAM_SHA_512
from corgi.base.errors import CorgiError
from corgi.cli.access.passwords import new_password, read_password, salted_credential
from corgi.cli.access.reports import local_time, report_user
from corgi.cli.connection import ClusterOption, endpoint_of, run
from corgi.cli.exit_codes import Exit
from corgi.cli.output import OutputOption, print_json
from corgi.cli.terminal import say
lazy from corgi.base.auth.security import check_user_name
lazy from corgi.cli.operations.own_node import load_node, reaching
lazy from corgi.client.admin.users import UserInfo
lazy from corgi.client.corgi import Corgi, connect
lazy from corgi.client.transport.write_calls import write_call
lazy from corgi.server.recovery import recovery_token
lazy from corgi.server.runtime.identity.offline import INPUT_BYTES_MAX, check_offline

_BOTH = (SCRAM_SHA_256, SCRAM_SHA_512)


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
    password = new_password(ask=False)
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
    report_user("recovered", user, output, password)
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
    password = read_password()
    credentials = [str(salted_credential(one, password, iterations)) for one in ((mechanism,) if mechanism else _BOTH)]
    if output == "json":
        print_json({"name": name, "credentials": credentials, "superuser": superuser})
        return Exit.OK
    listed = ",\n".join([f"    {json.dumps(one)}" for one in credentials])
    print(f"\n[[users]]\nname = {json.dumps(name, ensure_ascii=False)}\ncredentials = [\n{listed},\n]")
    if superuser:
        print("superuser = true")
    return Exit.OK
