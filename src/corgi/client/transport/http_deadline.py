"""A ``urllib`` handler with a deadline for the whole response. A socket's timeout only limits each single read."""

import io
import socket
import time
from functools import partial
from http.client import HTTPConnection, HTTPResponse, HTTPSConnection
from typing import Any, override
from urllib.request import AbstractHTTPHandler, Request

from corgi.wire.tls.contexts import dialling_context


class DeadlineHandler(AbstractHTTPHandler):
    """Opens HTTP and HTTPS URLs. Reading a status line, header or body after ``deadline`` raises TimeoutError.

    Args:
        deadline: A time of ``time.monotonic``.
        ca_file: The CAs to trust, or "" for those of the operating system.
    """

    http_request = AbstractHTTPHandler.do_request_
    https_request = AbstractHTTPHandler.do_request_

    def __init__(self, deadline: float, ca_file: str) -> None:
        super().__init__()
        self._deadline = deadline
        self._ca_file = ca_file

    def http_open(self, request: Request) -> HTTPResponse:
        return self.do_open(partial(self._connection, HTTPConnection), request)

    def https_open(self, request: Request) -> HTTPResponse:
        # From Python 3.13, the default context requires extensions that the CAs of many Kubernetes clusters lack.
        context = dialling_context(self._ca_file, "", "")
        return self.do_open(partial(self._connection, HTTPSConnection), request, context=context)

    def _connection(self, kind: type[HTTPConnection], host: str, **options: Any) -> HTTPConnection:
        deadline = self._deadline

        class Response(HTTPResponse):
            def __init__(self, sock: socket.socket, *arguments: Any, **keywords: Any) -> None:
                super().__init__(sock, *arguments, **keywords)
                self.fp = io.BufferedReader(_Reader(self.fp.detach(), sock, deadline))

        connection = kind(host, **options)
        connection.response_class = Response
        return connection


class _Reader(io.RawIOBase):
    """A socket's stream, whose reads wait only for the time that is left."""

    def __init__(self, stream: io.RawIOBase, sock: socket.socket, deadline: float) -> None:
        self._stream = stream
        self._socket = sock
        self._deadline = deadline

    @override
    def readable(self) -> bool:
        return True

    @override
    def readinto(self, buffer: Any) -> int | None:
        left_s = self._deadline - time.monotonic()
        if left_s <= 0:
            raise TimeoutError("timed out")
        self._socket.settimeout(left_s)
        return self._stream.readinto(buffer)

    @override
    def close(self) -> None:
        self._stream.close()
        super().close()
