"""Cluster selection and connection handling, shared by the client commands."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import tomllib
from collections.abc import AsyncIterator, Coroutine
from typing import TYPE_CHECKING, Annotated, Any, TypeVar

from cyclopts import Parameter

from corgi.base.errors import CorgiError
from corgi.cli.exit_codes import TerminatedError
from corgi.server.address import LOOPBACK, NATIVE_PORT, parse_address

if TYPE_CHECKING:
    from corgi.client.corgi import Corgi

T = TypeVar("T")
CONNECT_S = 3.0
CLUSTER_VARIABLE = "CORGI_CLUSTER"
DEFAULT_CLUSTER = ",".join(f"{LOOPBACK}:{NATIVE_PORT + node}" for node in range(3))  # one may be down

ClusterOption = Annotated[
    str | None,
    Parameter(
        name=("--cluster", "-c"),
        show_default=False,
        help=f"HOST[:PORT],… or a name in clusters.toml. Default: {CLUSTER_VARIABLE}, then the `corgi dev` cluster.",
    ),
]


def addresses_of(cluster: str | None) -> str:
    """Resolve ``--cluster`` to ``host:port,…``. A name in clusters.toml takes precedence over a host name.

    Raises CorgiError "invalid-argument" for an unknown name; it never falls back to the default cluster.
    """
    selected = cluster if cluster is not None else os.environ.get(CLUSTER_VARIABLE, DEFAULT_CLUSTER)
    parts = [part.strip() for part in selected.split(",") if part.strip()]
    if not parts:
        raise CorgiError("invalid-argument", "the cluster address is empty", hint="use --cluster HOST:PORT")
    if len(parts) == 1 and ":" not in selected:
        return _named(parts[0])
    return ",".join(_address(part, "--cluster") for part in parts)


def _named(name: str) -> str:
    from corgi.client.addresses import clusters_file
    from corgi.server.config import text_of

    path = clusters_file()
    known: dict[str, object] = {}
    if path.exists():
        try:
            known = tomllib.loads(text_of(path.read_bytes()))
        except (OSError, ValueError) as error:
            raise CorgiError("invalid-configuration", f"{path} cannot be read: {error}") from None
    addresses = known.get(name)
    if addresses is not None:
        parts = [part.strip() for part in addresses.split(",")] if isinstance(addresses, str) else []
        if not any(parts):
            message = f'{name} in {path} must be a string such as "10.0.0.1:7450,10.0.0.2:7450"'
            raise CorgiError("invalid-configuration", message)
        return ",".join(_address(part, f"{name} in {path}") for part in parts if part)
    return _host(name, f"known names are {', '.join(sorted(known))}" if known else f"define the name in {path}")


def _address(part: str, source: str) -> str:
    return str(parse_address(part, what=source)) if ":" in part else _host(part)


def _host(name: str, hint: str = "") -> str:
    """Return ``name:port`` with the default port, after checking that the host name resolves."""
    import socket

    try:
        socket.getaddrinfo(name, NATIVE_PORT, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        message = f"there is no cluster named {name!r}, and it does not resolve as a host name"
        raise CorgiError("invalid-argument", message, hint=f"use HOST:PORT{hint and ', or '}{hint}") from None
    return f"{name}:{NATIVE_PORT}"


@contextlib.asynccontextmanager
async def connected(cluster: str | None, **options: Any) -> AsyncIterator[Corgi]:
    """Connect to the selected cluster: ``async with connected(cluster) as mq``.

    Fails immediately if every address refuses the connection. Adds a spelling suggestion to "unknown-topic" errors.
    """
    from corgi.client import corgi
    from corgi.client.core.options import ClientOptions

    seeds = corgi.addresses_of(addresses_of(cluster))
    async with corgi.Connecting(ClientOptions(connect_timeout_s=CONNECT_S, patient=False, **options), seeds) as mq:
        try:
            yield mq
        except CorgiError as error:
            raise await _with_near_topic(mq, error) from None


async def _with_near_topic(mq: Corgi, error: CorgiError) -> CorgiError:
    """Add the most similar existing topic to the hint of an "unknown-topic" error."""
    named = re.search("'([^']+)'", error.message)
    if error.code != "unknown-topic" or named is None:
        return error
    import asyncio
    import difflib

    near: list[str] = []
    with contextlib.suppress(CorgiError, TimeoutError):
        async with asyncio.timeout(CONNECT_S):
            near = difflib.get_close_matches(named[1], [topic.name for topic in await mq.topics.list()], n=1)
    return CorgiError(error.code, error.message, hint=f"did you mean {near[0]!r}? Or {error.hint}") if near else error


def run(work: Coroutine[Any, Any, T], *, until_terminated: bool = False) -> T:
    """Run a command's coroutine on uvloop.

    With ``until_terminated``, SIGTERM cancels the coroutine, and TerminatedError is raised after it has shut down.
    """
    import asyncio

    import uvloop

    terminated = False

    async def terminable() -> T:
        task = asyncio.current_task()
        assert task is not None

        def terminate() -> None:
            nonlocal terminated
            terminated = True
            task.cancel()

        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, terminate)
        return await work

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        try:
            return runner.run(terminable() if until_terminated else work)
        except asyncio.CancelledError:
            if terminated:
                raise TerminatedError from None
            raise
