"""``corgi user``: credentials for users of the Kafka listeners."""

from __future__ import annotations

import json
import sys
from typing import Annotated, Literal

from cyclopts import App, Parameter

from corgi.auth.credentials import (
    ITERATIONS_DEFAULT,
    ITERATIONS_MAX,
    ITERATIONS_MIN,
    SALT_BYTES,
    SCRAM_SHA_256,
    SCRAM_SHA_512,
    Credential,
    Derivation,
    credential_of,
)
from corgi.auth.security import check_user_name
from corgi.base.errors import CorgiError
from corgi.cli.exit_codes import Exit
from corgi.cli.output import OutputOption, print_json

app = App(
    name="user",
    help="Create credentials for users of the Kafka listeners.",
    help_epilogue="""Examples:

corgi user entry alice >> node-1.toml

corgi user entry alice < password.txt""",
    help_format="plaintext",
)
PASSWORD_BYTES_MAX = 1024
_BOTH = (SCRAM_SHA_256, SCRAM_SHA_512)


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


def _password() -> bytes:
    if sys.stdin is not None and sys.stdin.isatty():
        from getpass import getpass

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
    import secrets

    return credential_of(Derivation(mechanism, password, secrets.token_bytes(SALT_BYTES), iterations))
