"""Sources of access tokens. A source is any function that returns a current token."""

import os
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import override

from corgi.base.errors import CorgiError
from corgi.client.transport.password_file import PasswordFile
lazy from corgi.client.transport.oauth import REFUSALS, basic_authorization, reason_in
lazy from corgi.client.transport.provider_http import check_url, request_json
lazy from corgi.client.transport.retry_after import Pause

TokenSource = Callable[[], str | Awaitable[str]]

_pauses: dict[tuple[str, str], Pause] = {}  # by token URL and client ID, for all clients of this process


@dataclass(frozen=True, slots=True)
class TokenFile:
    """A file that holds a token and is replaced before the token expires, as Kubernetes does for a pod.

    Attributes:
        path: The file, which is read again for each renewal.
    """

    path: str | os.PathLike[str]

    def __call__(self) -> str:
        try:
            token = Path(self.path).read_text("utf-8-sig").strip()
        except (OSError, UnicodeDecodeError) as error:
            why = error.strerror if isinstance(error, OSError) else "it is not UTF-8 text"
            raise CorgiError("invalid-configuration", f"the token file {self.path} cannot be read: {why}") from None
        if not token:
            raise CorgiError("invalid-configuration", f"the token file {self.path} is empty")
        return token


@dataclass(frozen=True, slots=True)
class ClientCredentials:
    """The OAuth client of a service, which gets its tokens with the client credentials grant.

    Attributes:
        token_url: The provider's token endpoint.
        client_id: The client's ID at the provider.
        client_secret: The client's secret.
        scope: The scopes to request, separated by spaces. Entra ID needs `api://APPLICATION/.default`.
        audience: The audience to request. Auth0 needs it.
    """

    token_url: str
    client_id: str
    client_secret: str = field(repr=False)
    scope: str = ""
    audience: str = ""

    def __post_init__(self) -> None:
        check_url(self.token_url, "token_url")

    def __call__(self) -> str:
        return self._request(self.client_secret)

    def _request(self, secret: str) -> str:
        fields = {"grant_type": "client_credentials", "scope": self.scope, "audience": self.audience}
        form = {name: value for name, value in fields.items() if value}
        authorization = basic_authorization(self.client_id, secret)
        pause = _pauses.setdefault((self.token_url, self.client_id), Pause())
        with pause.observed(self.token_url):
            status, document = request_json(self.token_url, form=form, authorization=authorization)
        token = document.get("access_token")
        if isinstance(token, str) and token:
            return token
        if status in REFUSALS:
            reason = reason_in(document, status, secret)
            message = f"the identity provider refused the client {self.client_id!r}: {reason}"
            raise CorgiError("authentication-failed", message, hint="check the client ID, its secret and the scope")
        raise CorgiError("unreachable", f"{self.token_url} answered with status {status} and no token")


@dataclass(frozen=True, slots=True)
class CredentialsInFile(ClientCredentials):
    """Client credentials whose secret is read again from its file if the provider refuses it."""

    file: PasswordFile = field(kw_only=True)

    @classmethod
    def of(cls, given: ClientCredentials, file: PasswordFile) -> CredentialsInFile:
        return cls(given.token_url, given.client_id, given.client_secret, given.scope, given.audience, file=file)

    @override
    def __call__(self) -> str:
        secret = self.file.password
        try:
            return self._request(secret)
        except CorgiError as error:
            if error.code != "authentication-failed" or self.file.reload() == secret:
                raise
        return self._request(self.file.password)
