"""The application factory."""

import asyncio
import contextlib
import functools
from collections.abc import AsyncIterator
from typing import Any

from litestar import Litestar, Request, get
from litestar.config.cors import CORSConfig
from litestar.di import Provide
from litestar.types import ControllerRouterHandler, Scope

from corgi import Corgi
from corgi._internal import DECODER_LOCK, start_task
from corgi.gateway.api.group_warnings import WARNING_HEADER
from corgi.gateway.api.routes import api_router
from corgi.gateway.bodies import GatewayRequest
from corgi.gateway.console.routes import Console
from corgi.gateway.context import Gateway, gateway_of
from corgi.gateway.limits import BODY_BYTES_MAX
from corgi.gateway.problems import problem_response
from corgi.gateway.schema import build_schema

SWEEP_S = 5.0


def create_app(gateway: Gateway) -> Litestar:
    """Build the application. Serve it behind ``guard.Guard``, as ``serving.serve`` does.

    A handler can take the arguments ``mq``, which is the caller's client, and ``gateway``.
    """

    handlers: list[ControllerRouterHandler] = [livez, api_router(), openapi]
    lifespans: list[Any] = [_maintained(gateway)]  # they are left in reverse order, so the pool closes last
    console = Console(gateway)
    handlers.append(console.router())
    lifespans.append(console.running())
    return Litestar(
        handlers,
        lifespan=lifespans,
        dependencies=_dependencies(),
        request_class=GatewayRequest,
        exception_handlers={Exception: problem_response},
        cors_config=_cors(gateway),
        request_max_body_size=BODY_BYTES_MAX,
        openapi_config=None,
        logging_config=None,
    )


@functools.cache
def api_schema() -> dict[str, Any]:
    """Return the OpenAPI document."""
    with DECODER_LOCK:  # this runs in a thread, and describes the types of request bodies
        return build_schema(api_router(), _dependencies())


def _dependencies() -> dict[str, Provide]:
    async def client(request: Request[Any, Any, Any]) -> Corgi:
        return await gateway_of(request.scope).client(request)

    async def shared(scope: Scope) -> Gateway:
        return gateway_of(scope)

    return {"mq": Provide(client), "gateway": Provide(shared)}


@get("/openapi.json", include_in_schema=False)
async def openapi(scope: Scope) -> dict[str, Any]:
    return await asyncio.to_thread(api_schema) | {"servers": [{"url": gateway_of(scope).options.root_path or "/"}]}


@get("/livez", status_code=204, include_in_schema=False)
async def livez() -> None:
    """Answer as long as the gateway's event loop runs, whatever the state of the cluster."""


@contextlib.asynccontextmanager
async def _maintained(gateway: Gateway) -> AsyncIterator[None]:
    async def sweep() -> None:
        while True:
            await asyncio.sleep(SWEEP_S)
            gateway.pool.sweep(asyncio.get_running_loop().time())

    sweeping = start_task(sweep())
    try:
        yield
    finally:
        sweeping.cancel()
        await asyncio.wait([sweeping])
        await gateway.close()


def _cors(gateway: Gateway) -> CORSConfig | None:
    """Other origins must send a token: they may not read responses to requests with the console's cookie."""
    origins = list(gateway.options.allowed_origins)
    return (
        CORSConfig(allow_origins=origins, expose_headers=["location", "retry-after", WARNING_HEADER])
        if origins
        else None
    )
