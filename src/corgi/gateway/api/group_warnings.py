"""The response header that warns about tasks that get no result."""

from litestar.types import ASGIApp, Message, Receive, Scope, Send

from corgi._internal import group_warnings_to

WARNING_HEADER = "corgi-warning"


def with_group_warnings(app: ASGIApp) -> ASGIApp:
    """Return a middleware that adds the header."""

    async def handle(scope: Scope, receive: Receive, send: Send) -> None:
        warnings: list[str] = []

        async def send_with_warnings(message: Message) -> None:
            if warnings and message["type"] == "http.response.start":
                header = WARNING_HEADER.encode(), "; ".join(dict.fromkeys(warnings)).encode("ascii", "backslashreplace")
                message["headers"] = [*message["headers"], header]
            await send(message)

        with group_warnings_to(warnings.append):
            await app(scope, receive, send_with_warnings)

    return handle
