"""Cluster selection and connection handling, shared by the client commands."""

import contextlib
import gc
import re
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from typing import Annotated, Any
lazy import asyncio
lazy import difflib

from cyclopts import Parameter

from corgi.base.errors import CorgiError, reworded
from corgi.cli.connection_options import GIVEN
from corgi.cli.exit_codes import TerminatedError
from corgi.client.transport.command_options import selected_settings
lazy from corgi.client.core.options import ClientOptions
lazy from corgi.client.corgi import Connecting, Corgi
lazy from corgi.client.transport.endpoint import Endpoint, build_endpoint, with_saved_login
lazy from corgi.client.transport.profiles import Settings
lazy from corgi.server.runtime.platform import new_event_loop

CONNECT_S = 3.0

ClusterOption = Annotated[
    str | None,
    Parameter(
        name=("--cluster", "-c"),
        show_default=False,
        help="HOST[:PORT],…, a URL or a profile name. For --profile, TLS and credentials, see: corgi --help",
    ),
]


def endpoint_of(cluster: str | None, default_profile: str | None = None) -> Endpoint:
    """Return the selected cluster. Without other credentials, it has the saved login, if there is one."""
    settings = settings_of(cluster, default_profile)
    return with_saved_login(build_endpoint(settings), settings)


def settings_of(cluster: str | None, default_profile: str | None = None) -> Settings:
    """Merge ``--cluster``, the other connection options of this command and the environment."""
    return selected_settings(cluster, GIVEN.get(), default_profile)


@contextlib.asynccontextmanager
async def connected(cluster: str | None, *, default_profile: str | None = None, **options: Any) -> AsyncIterator[Corgi]:
    """Connect to the selected cluster: ``async with connected(cluster) as mq``.

    Fails immediately if every address refuses the connection. Suggests a spelling for an unknown topic or group.
    """
    async with connected_to(endpoint_of(cluster, default_profile), **options) as mq:
        yield mq


@contextlib.asynccontextmanager
async def connected_to(endpoint: Endpoint, **options: Any) -> AsyncIterator[Corgi]:
    """Connect like ``connected``, to an endpoint."""
    settings = ClientOptions(connect_timeout_s=CONNECT_S, patient=False, **options)
    async with Connecting(settings, endpoint) as mq:
        if not gc.isenabled():  # see `main._shorten_start`
            gc.freeze()
            gc.enable()
        try:
            yield mq
        except CorgiError as error:
            raise await _with_near_name(mq, error) from None


async def _with_near_name(mq: Corgi, error: CorgiError) -> CorgiError:
    """Add the most similar existing name to the hint of an "unknown-topic" or "unknown-group" error."""
    named = re.search("'([^']+)'", error.message)
    if error.code not in ("unknown-topic", "unknown-group") or named is None:
        return error
    near: list[str] = []
    with contextlib.suppress(CorgiError, TimeoutError):
        async with asyncio.timeout(CONNECT_S):
            known = await (mq.topics.list() if error.code == "unknown-topic" else mq.groups.list())
            near = difflib.get_close_matches(named[1], [one.name for one in known if one.name != named[1]], n=1)
    return reworded(error, hint=f"did you mean {near[0]!r}? Or {error.hint}") if near else error


def call[T](cluster: str | None, work: Callable[[Corgi], Awaitable[T]]) -> T:
    """Connect, run ``work`` and return its result."""

    async def connect_and_work() -> T:
        async with connected(cluster) as mq:
            return await work(mq)

    return run(connect_and_work())


def run[T](work: Coroutine[Any, Any, T], *, until_terminated: bool = False) -> T:
    """Run a command's coroutine, on uvloop if it is installed.

    With ``until_terminated``, SIGTERM cancels the coroutine, and TerminatedError is raised after it has shut down.
    """
    terminated = False

    async def terminable() -> T:
        task = asyncio.current_task()
        assert task is not None

        def terminate() -> None:
            nonlocal terminated
            terminated = True
            task.cancel()

        with contextlib.suppress(NotImplementedError):  # Windows
            asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, terminate)
        return await work

    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        try:
            return runner.run(terminable() if until_terminated else work)
        except asyncio.CancelledError:
            if terminated:
                raise TerminatedError from None
            raise
