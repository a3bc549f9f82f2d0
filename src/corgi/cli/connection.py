"""What the commands that talk to a cluster share: which cluster, and how to reach it."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import tomllib
from collections.abc import AsyncIterator, Coroutine
from pathlib import Path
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
CLUSTERS_VARIABLE = "CORGI_CLUSTERS"
DEFAULT_CLUSTER = ",".join(f"{LOOPBACK}:{NATIVE_PORT + node}" for node in range(3))  # one may be down

ClusterOption = Annotated[
    str | None,
    Parameter(
        name=("--cluster", "-c"),
        show_default=False,
        help=f"HOST[:PORT],… or a name in clusters.toml; by default {CLUSTER_VARIABLE}, or that of `corgi dev`.",
    ),
]


def addresses_of(cluster: str | None) -> str:
    """``host:port,…`` of the cluster that was meant: a name of clusters.toml wins over a host's of the same name.

    Raises CorgiError "invalid-argument" for a name that is neither: it is never taken for a default.
    """
    meant = cluster if cluster is not None else os.environ.get(CLUSTER_VARIABLE, DEFAULT_CLUSTER)
    parts = [part.strip() for part in meant.split(",") if part.strip()]
    if not parts:
        raise CorgiError("invalid-argument", "the cluster is empty", hint="name it: --cluster HOST:PORT")
    if len(parts) == 1 and ":" not in meant:
        return _named(parts[0])
    return ",".join(_address(part, "--cluster") for part in parts)


def clusters_file() -> Path:
    """Where names of clusters are kept: CORGI_CLUSTERS, or corgi/clusters.toml in the user's configuration folder."""
    if given := os.environ.get(CLUSTERS_VARIABLE):
        return Path(given)
    home = os.environ.get("XDG_CONFIG_HOME") or "~/.config"
    return Path(home).expanduser() / "corgi" / "clusters.toml"


def _named(name: str) -> str:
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
            what = f'{name} in {path} is no text such as "10.0.0.1:7450,10.0.0.2:7450"'
            raise CorgiError("invalid-configuration", what)
        return ",".join(_address(part, f"{name} in {path}") for part in parts if part)
    return _host(name, f"known names are {', '.join(sorted(known))}" if known else f"name it in {path}")


def _address(part: str, what: str) -> str:
    return str(parse_address(part, what=what)) if ":" in part else _host(part)


def _host(name: str, hint: str = "") -> str:
    """``name:port`` of a host, at the port where nodes listen by default."""
    import socket

    try:
        socket.getaddrinfo(name, NATIVE_PORT, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        what = f"there is no cluster named {name!r}, and no host of that name can be found"
        raise CorgiError("invalid-argument", what, hint=f"give HOST:PORT{hint and ', or '}{hint}") from None
    return f"{name}:{NATIVE_PORT}"


@contextlib.asynccontextmanager
async def connected(cluster: str | None, **options: Any) -> AsyncIterator[Corgi]:
    """A connection to the cluster that was meant: ``async with connected(cluster) as mq``. Where every address refuses,
    it says so at once: a person would rather know than wait. Who misspells a topic is told which there is."""
    from corgi.client import corgi
    from corgi.client.core.options import ClientOptions

    seeds = corgi.addresses_of(addresses_of(cluster))
    async with corgi.Connecting(ClientOptions(connect_timeout_s=CONNECT_S, patient=False, **options), seeds) as mq:
        try:
            yield mq
        except CorgiError as error:
            raise await _with_near_topic(mq, error) from None


async def _with_near_topic(mq: Corgi, error: CorgiError) -> CorgiError:
    """The error; if a topic does not exist, with one in its hint that is spelt nearly so."""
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
    """Run a command's coroutine to its end, on the fast event loop.

    ``until_terminated``: SIGTERM cancels it, and TerminatedError is raised when it has ended in good order.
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
