"""``corgi token``: create, list and revoke login tokens."""

from pathlib import Path
from typing import Annotated

from cyclopts import App, Parameter
lazy import msgspec

from corgi.base.auth.tokens import ACCESS_KEY_PREFIX
from corgi.base.errors import CorgiError
from corgi.cli.access.reports import local_time, print_records
from corgi.cli.connection import ClusterOption, call
from corgi.cli.exit_codes import Exit
from corgi.cli.operations.cluster_gateway_keys import FILE, FileOption
from corgi.cli.output import OutputOption, print_json, print_table, report_done
from corgi.cli.terminal import plural, say
lazy from corgi.gateway.sqs.keys import KeyFile, read_keys

app = App(
    name="token",
    help="Create, list and revoke login tokens.",
    help_epilogue="""Examples:

corgi token create prometheus --expires 365d

corgi token create mailer --sqs

corgi token list""",
    help_format="plaintext",
)


@app.command(help_epilogue="")
def create(
    owner: str | None = None,
    /,
    *,
    expires: str = "30d",
    topic: str | None = None,
    key: str | None = None,
    group: str | None = None,
    description: str = "",
    sqs: Annotated[bool, Parameter(negative=())] = False,
    key_file: FileOption = FILE,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """Create a token, and print it once.

    Example: corgi token create billing --expires 90d

    JSON: {"id", "user", "expires_ms", "topic", "key", "group", "description",
    "unconfirmed", "secret"}; the key is in base64. --sqs adds "access_key_id"
    and "secret_access_key".

    Parameters
    ----------
    owner
        The user that the token logs in as. Default: you.
    expires
        The lifetime, such as 15m or 90d.
    topic
        With --key and --group, allow only consuming that one queue.
    key
        The queue's key.
    group
        The consumer group in which it consumes the queue.
    description
        A note for corgi token list.
    sqs
        Print the token as an AWS access key for the SQS API.
    """
    gateway_key = None
    if sqs:
        gateway_key = read_keys(key_file)[-1]  # first, so that an unusable file leaves no token behind
    elif key_file != FILE:
        raise CorgiError("invalid-argument", "--gateway-keys requires --sqs", hint="add --sqs")
    token = call(
        cluster,
        lambda mq: mq.tokens.create(owner, expires=expires, topic=topic, key=key, group=group, description=description),
    )
    pair = {}
    if gateway_key is not None:
        access_key = gateway_key.issue(token.secret)
        pair = {"access_key_id": access_key.id, "secret_access_key": access_key.secret}
    if output == "json":
        print_json(msgspec.to_builtins(token) | pair)
    else:
        say(f"created the token {token.id} of {token.user}, valid until {local_time(token.expires_ms)}:")
        print("\n".join(f"AWS_{name.upper()}={value}" for name, value in pair.items()) or token.secret)
    return Exit.OK


@app.command(name="list", help_epilogue="")
def list_(
    owner: str | None = None,
    /,
    *,
    access_key_id: str | None = None,
    key_file: FileOption = FILE,
    cluster: ClusterOption = None,
    output: OutputOption = "table",
) -> int:
    """List the unexpired tokens.

    Example: corgi token list billing

    JSON: a list as for corgi token create, without "secret"

    Parameters
    ----------
    owner
        List only this user's tokens.
    access_key_id
        List only the token of this SQS access key. It needs the gateway keys.
    """
    wanted = None if access_key_id is None else _token_of(access_key_id, key_file)
    tokens = [token for token in call(cluster, lambda mq: mq.tokens.list(owner)) if wanted in (None, token.id)]
    if output == "json":
        print_records(tokens)
    elif tokens:
        rows = [(one.id, one.user, local_time(one.expires_ms), one.topic or "", one.description) for one in tokens]
        print_table(("id", "user", "expires", "one queue of", "description"), rows)
        if waiting := [one.id for one in tokens if one.unconfirmed]:
            say(f"{plural(len(waiting), 'restored token')}, such as {waiting[0]}, must wait for: corgi token confirm")
    else:
        say("there are no tokens" if wanted is None else f"its token {wanted} has ended, or you may not see it")
    return Exit.OK


@app.command(help_epilogue="")
def revoke(
    token_id: str, /, *, key_file: FileOption = FILE, cluster: ClusterOption = None, output: OutputOption = "table"
) -> int:
    """Revoke a token, and close its connections.

    Example: corgi token revoke 1c9f30ab62d84e75

    JSON: {"revoked"}

    Parameters
    ----------
    token_id
        The id, as shown by corgi token list, or an SQS access key ID, which needs the gateway keys.
    """
    if token_id.startswith(ACCESS_KEY_PREFIX):
        token_id = _token_of(token_id, key_file)
    call(cluster, lambda mq: mq.tokens.revoke(token_id))
    report_done(output, {"revoked": token_id}, f"revoked the token {token_id}")
    return Exit.OK


@app.command(help_epilogue="")
def confirm(owner: str | None = None, /, *, cluster: ClusterOption = None, output: OutputOption = "table") -> int:
    """Accept the tokens and passwords of a restored or recovered cluster.

    Until then, only the passwords of administrators work. First check corgi user list and corgi token list, and repeat
    the removals, password changes and revocations that were lost.

    Example: corgi token confirm prometheus

    JSON: {"confirmed"}

    Parameters
    ----------
    owner
        Confirm only this user's tokens and password.
    """
    call(cluster, lambda mq: mq.tokens.confirm(owner))
    report_done(output, {"confirmed": True}, f"confirmed the restored tokens and passwords of {owner or 'all users'}")
    return Exit.OK


def _token_of(access_key_id: str, key_file: Path) -> str:
    return KeyFile(key_file).token_id(access_key_id)
