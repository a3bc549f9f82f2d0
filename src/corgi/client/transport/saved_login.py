"""The login that ``corgi login`` has saved, as a source of tokens. It renews them with the refresh token.

A provider that rotates refresh tokens ends the login when one is used twice:

1. Two commands read the file, and both find that a renewal is due.
2. The first one renews, and saves a new refresh token.
3. The second one presents the old refresh token, which the provider takes for theft.

A renewal therefore holds the lock, and reads the file again once it has it.
"""

import json
import random
import time
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from typing import Any

import msgspec

from corgi.base.errors import CorgiError
from corgi.client.transport.login_files import LoginFiles
lazy from corgi.base.support.decoding import decode_or_none
lazy from corgi.client.transport.oauth import REFUSALS, reason_in
lazy from corgi.client.transport.provider_http import request_json
lazy from corgi.client.transport.retry_after import JITTER, PAUSE_S_MAX, BusyError

RENEWAL_SHARE = 0.5  # of a token's lifetime
ASSUMED_LIFETIME_S = 3600.0  # if the provider states none; the nodes know the real one
RETRY_S_MIN = 2.0
RETRY_S_MAX = 30.0
_LIFETIME_S_MAX = 10**9


@dataclass(frozen=True, slots=True, kw_only=True)
class Session:
    """A person's tokens, and the endpoints that renew and revoke them.

    Attributes:
        cluster: The id of the only cluster that gets the access token.
        issued_at: When this machine requested the access token, in seconds since the epoch.
        retry_at: After a failed renewal, the next one waits until this time, unless the access token expires first.
        busy_until: The provider wants no request before this time.
    """

    client_id: str
    token_url: str
    revocation_url: str = ""
    cluster: str = ""
    access_token: str = field(default="", repr=False)
    refresh_token: str = field(default="", repr=False)
    issued_at: float = 0.0
    lifetime_s: float = 0.0
    retry_at: float = 0.0
    busy_until: float = 0.0

    @staticmethod
    def parse(document: Mapping[str, Any]) -> Session | None:
        """Return the session in a file's object, or None if that is damaged."""
        return decode_or_none(_SESSIONS.decode, json.dumps(document))

    def with_tokens(self, response: Mapping[str, Any], requested_at: float) -> Session | None:
        """Return the session after a response of the token endpoint, or None if that has no access token."""
        access_token = response.get("access_token")
        if not isinstance(access_token, str) or not access_token:
            return None
        refresh_token = response.get("refresh_token")
        if not isinstance(refresh_token, str) or not refresh_token:
            refresh_token = self.refresh_token
        return replace(
            self,
            access_token=access_token,
            refresh_token=refresh_token,
            issued_at=requested_at,
            lifetime_s=seconds_of(response.get("expires_in"), ASSUMED_LIFETIME_S),
            retry_at=0.0,
            busy_until=0.0,
        )

    def after_failure(self, error: CorgiError, now: float) -> Session:
        """Return the session after a failed renewal. The pause is as long as the renewal is overdue, so it doubles."""
        if isinstance(error, BusyError):
            return replace(self, busy_until=now + error.pause_s)
        overdue_s = now - self.issued_at - RENEWAL_SHARE * self.lifetime_s
        pause_s = min(max(overdue_s, RETRY_S_MIN), RETRY_S_MAX)
        return replace(self, retry_at=now + pause_s * random.uniform(0.5, 1))

    def is_backing_off(self, now: float) -> bool:
        return 0 < self.retry_at - now <= RETRY_S_MAX and not self.has_expired(now)

    def check_not_busy(self, now: float) -> None:
        """Raise BusyError during the provider's pause. One that is too long means that the clock was set back."""
        if 0 < self.busy_until - now <= PAUSE_S_MAX * (1 + JITTER):
            raise BusyError(self.token_url, self.busy_until - now)

    def is_due(self, now: float) -> bool:
        """Return whether to renew the access token. After the clock was set back, its age is unknown."""
        return bool(self.refresh_token) and not 0 <= now - self.issued_at < RENEWAL_SHARE * self.lifetime_s

    def has_expired(self, now: float) -> bool:
        return not self.access_token or now >= self.issued_at + self.lifetime_s


_SESSIONS = msgspec.json.Decoder(Session)


@dataclass(frozen=True, slots=True)
class SavedLogin:
    """A source of tokens. Its methods block, and raise CorgiError.

    Attributes:
        cluster: The id of the cluster that the client is connected to. A later login to another one is not used.
    """

    files: LoginFiles
    cluster: str = ""

    def __call__(self) -> str:
        session = self._read()
        if session.is_due(time.time()):
            try:
                session = self._renewed()
            except CorgiError:
                if session.has_expired(time.time()):
                    raise
        if session.has_expired(time.time()):
            raise _login_needed("the login has expired")
        return session.access_token

    def pinned(self) -> SavedLogin:
        """Return this source for the cluster that the present login was made for."""
        return replace(self, cluster=self._read().cluster)

    def explained(self, error: CorgiError) -> CorgiError:
        """Return the error of a connection attempt, with a hint that fits a saved login."""
        if error.code == "wrong-cluster":
            hint = f"the saved login is for the cluster {self.cluster!r}; run corgi login, or corgi logout"
            return CorgiError(error.code, error.message, hint=hint)
        if error.code == "authentication-failed" and error.hint == error.kind.hint:
            return CorgiError(error.code, error.message, hint="the saved login was used; run corgi login for a new one")
        return error

    def _read(self) -> Session:
        document = self.files.read(self.files.tokens)
        if document is None:
            raise _login_needed("you are not logged in to this cluster")
        session = Session.parse(document)
        if session is None:
            raise _login_needed(f"the saved login {self.files.tokens} is damaged")
        if self.cluster not in ("", session.cluster):
            raise _login_needed("the saved login is now for another cluster")
        return session

    def _renewed(self) -> Session:
        with self.files.locked():
            session = self._read()
            now = time.time()
            if not session.is_due(now) or session.is_backing_off(now):
                return session
            session.check_not_busy(now)
            try:
                session = _refresh(session)
            except CorgiError as error:
                self.files.write(self.files.tokens, asdict(session.after_failure(error, time.time())))
                raise
            self.files.write(self.files.tokens, asdict(session))
            return session


def seconds_of(value: object, default: float) -> float:
    """Return a provider's positive number of seconds, which some send as a string, or else ``default``."""
    try:
        seconds = float(str(value))
    except ValueError:
        return default
    return seconds if 0 < seconds <= _LIFETIME_S_MAX else default


def _refresh(session: Session) -> Session:
    """Use the refresh token (RFC 6749, section 6). If the provider has ended the login, return it without tokens."""
    form = {"grant_type": "refresh_token", "refresh_token": session.refresh_token, "client_id": session.client_id}
    requested_at = time.time()
    status, response = request_json(session.token_url, form=form)
    if (renewed := session.with_tokens(response, requested_at)) is not None:
        return renewed
    if status not in REFUSALS:
        raise CorgiError("unreachable", f"{session.token_url} answered with status {status} and no token")
    if response.get("error") == "invalid_grant":
        return replace(session, access_token="", refresh_token="")
    reason = reason_in(response, status, session.refresh_token)
    raise _login_needed(f"the identity provider does not renew the login: {reason}")


def _login_needed(why: str) -> CorgiError:
    """The remedy is part of the message, because a running client logs only that."""
    hint = "use the same --profile or --cluster for corgi login, or give other credentials"
    return CorgiError("authentication-failed", f"{why}; run corgi login", hint=hint)
