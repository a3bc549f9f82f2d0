"""``corgi cluster gateway-keys``: rotate the keys from which SQS access keys are derived."""

from collections.abc import Sequence
from pathlib import Path
from typing import Annotated

from cyclopts import App, Parameter

from corgi.cli.exit_codes import Exit
from corgi.cli.operations.cluster_tls import FOLDER
from corgi.cli.output import OutputOption, print_json, print_table
from corgi.cli.terminal import say
lazy from corgi.gateway.sqs.keys import GatewayKey, add_key, read_keys, remove_key

FILE = FOLDER / "gateway.keys"
FileOption = Annotated[Path, Parameter(name="--gateway-keys", help="The key file that the gateways share.")]

app = App(
    name="gateway-keys",
    help="List, add and remove the keys from which SQS access keys are derived.",
    help_format="plaintext",
    help_epilogue="",
)


@app.command(name="list")
def list_(*, file: FileOption = FILE, output: OutputOption = "table") -> int:
    """List the keys of a key file. An access key ID starts with CORGI and its key's ID.

    Example: corgi cluster gateway-keys list

    JSON: [{"id", "issues"}]
    """
    return _show(read_keys(file), output)


@app.command
def add(*, file: FileOption = FILE, output: OutputOption = "table") -> int:
    """Add a key, which issues all new access keys. The file is created if it is missing.

    Existing access keys keep working until their key is removed.

    Example: corgi cluster gateway-keys add

    JSON: as for corgi cluster gateway-keys list
    """
    keys = add_key(file)
    say(f"added the key {keys[-1].id}; copy {file} to every gateway before you create access keys")
    return _show(keys, output)


@app.command
def remove(key_id: str, /, *, file: FileOption = FILE, output: OutputOption = "table") -> int:
    """Remove a key. The gateways then refuse the access keys that it has issued.

    Example: corgi cluster gateway-keys remove 5E1F09C2

    JSON: as for corgi cluster gateway-keys list

    Parameters
    ----------
    key_id
        The ID, as shown by corgi cluster gateway-keys list.
    """
    keys = remove_key(file, key_id)
    say(f"removed the key {key_id}; copy {file} to every gateway")
    return _show(keys, output)


def _show(keys: Sequence[GatewayKey], output: str) -> int:
    if output == "json":
        print_json([{"id": key.id, "issues": key is keys[-1]} for key in keys])
    else:
        print_table(("id", "use"), [(key.id, "issues and verifies" if key is keys[-1] else "verifies") for key in keys])
    return Exit.OK
