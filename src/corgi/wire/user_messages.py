"""Requests and replies for logging in and for managing users, rules and tokens. See the protocol reference."""

from typing import ClassVar, override

import msgspec

from corgi.base.auth.directory import Edit, Followed, Removal, RuleRecord, TokenRecord, UserCopy, UserRecord
from corgi.wire.messages import WireMessage, WireRequest

SCRAM, TOKEN, CERTIFICATE = "SCRAM", "TOKEN", "EXTERNAL"  # login mechanisms


class Login(WireRequest, frozen=True, array_like=True, gc=False):
    """One step of a login. It must precede all other requests, unless it renews a provider's access token."""

    TYPE: ClassVar[int] = 44
    mechanism: str
    data: bytes = b""

    @override
    def __repr__(self) -> str:
        return "Login(...)"  # keep the token out of logs


class LoginReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``user`` is empty while the exchange continues. ``mechanism`` names the hash function of a SCRAM challenge.

    ``lifetime_ms`` is the time after which the session ends unless it is renewed, or 0.
    """

    TYPE: ClassVar[int] = 172
    user: str = ""
    mechanism: str = ""
    data: bytes = b""
    lifetime_ms: int = 0


class WhoAmI(WireRequest, frozen=True, array_like=True, gc=False):
    """Requests the identity and permissions of this connection."""

    TYPE: ClassVar[int] = 101


class ClaimSummary(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The subject or a group in an access token. ``user`` is the name of its entry in the directory."""

    claim: str
    user: str
    admin: bool


class WhoAmIReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``enforced`` is False if the listener allows everything regardless of ``rules``."""

    TYPE: ClassVar[int] = 229
    user: str
    method: str
    admin: bool
    enforced: bool
    rules: tuple[RuleRecord, ...]
    token: TokenRecord | None = None
    person: str = ""
    claims: tuple[ClaimSummary, ...] = ()
    connections_max: int = -1  # the user's quota on each node; 0 for none


class ChangeUsers(WireRequest, frozen=True, array_like=True, gc=False):
    """Applies edits atomically or, with ``import_files``, imports the node's configured users and rules.

    The expiry of a new token is given in ``expires_ms`` as a duration.
    """

    TYPE: ClassVar[int] = 102
    edits: tuple[Edit, ...]
    import_files: bool = False
    timeout_ms: int = 10_000


class ChangeUsersReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``tokens`` are the created tokens, as stored."""

    TYPE: ClassVar[int] = 230
    error: int
    message: str = ""
    tokens: tuple[TokenRecord, ...] = ()


class ListUsers(WireRequest, frozen=True, array_like=True, gc=False):
    """Lists the users and rules that apply on this node, or only those of ``user``."""

    TYPE: ClassVar[int] = 103
    user: str = ""


class UserSummary(WireMessage, frozen=True, array_like=True, gc=False):
    """A user without its credentials. ``source`` is "directory" or "file".

    ``no_login`` says why no login can have the rights of a provider's subject or group, or is empty.
    ``saltings`` has the mechanism, salt and iterations of each credential, if only this user was requested.
    """

    name: str
    admin: bool
    mechanisms: tuple[str, ...]
    source: str
    connections: int = 0
    bytes_per_s: int = 0
    no_login: str = ""
    has_old_password: bool = False
    saltings: tuple[tuple[str, bytes, int], ...] = ()


class ListUsersReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``version`` is that of the directory, and 0 if it has never been changed."""

    TYPE: ClassVar[int] = 231
    version: int
    users: tuple[UserSummary, ...]
    rules: tuple[RuleRecord, ...]


class ReadUsers(WireRequest, frozen=True, array_like=True, gc=False):
    """Reads the users that apply on this node with their credentials, unless the directory has version ``known``."""

    TYPE: ClassVar[int] = 106
    known: int = -1


class ReadUsersReply(WireMessage, frozen=True, array_like=True):
    """If ``version`` is the known one, the other fields are empty."""

    TYPE: ClassVar[int] = 234
    version: int
    users: tuple[UserRecord, ...] = ()
    rules: tuple[RuleRecord, ...] = ()
    removed: dict[str, Removal] = msgspec.field(default_factory=dict)
    followed: dict[str, Followed] = msgspec.field(default_factory=dict)
    file_users: tuple[str, ...] = ()
    token_users: tuple[str, ...] = ()


class CopyUsers(WireRequest, frozen=True, array_like=True, gc=False):
    """Applies changes from another cluster's directory atomically. The reply is a ChangeUsersReply."""

    TYPE: ClassVar[int] = 112
    REPLY_TYPE: ClassVar[int] = 230  # ChangeUsersReply
    copy: UserCopy
    timeout_ms: int = 10_000


class ListTokens(WireRequest, frozen=True, array_like=True, gc=False):
    """Lists the unexpired tokens of ``user``, or all that the caller may see."""

    TYPE: ClassVar[int] = 104
    user: str = ""


class ListTokensReply(WireMessage, frozen=True, array_like=True, gc=False):
    """The ``digest`` of each token is cut to its id."""

    TYPE: ClassVar[int] = 232
    tokens: tuple[TokenRecord, ...]


class ListDenials(WireRequest, frozen=True, array_like=True, gc=False):
    """Lists this node's recent denials and failed logins."""

    TYPE: ClassVar[int] = 105


class DenialInfo(WireMessage, frozen=True, array_like=True, gc=False):
    """``count`` equal denials, the last at ``time_ms``. ``enforced`` is False if the request was allowed anyway."""

    time_ms: int
    user: str
    address: str
    request: str
    operation: str
    resource: str
    name: str
    count: int
    enforced: bool


class ListDenialsReply(WireMessage, frozen=True, array_like=True, gc=False):
    TYPE: ClassVar[int] = 233
    node: int
    denials: tuple[DenialInfo, ...]


class ClaimRenewal(WireRequest, frozen=True, array_like=True, gc=False):
    """Claims the renewal of a console ``session`` for one ``gateway`` and ``hold_ms``. It needs no login.

    ``token`` is the session's access token, which must have a provider's signature and may have expired.
    """

    TYPE: ClassVar[int] = 300
    token: bytes
    session: bytes
    gateway: bytes
    hold_ms: int


class ClaimRenewalReply(WireMessage, frozen=True, array_like=True, gc=False):
    """``granted`` is False while another gateway has the claim."""

    TYPE: ClassVar[int] = 428
    granted: bool


class Throttled(WireMessage, frozen=True, array_like=True, gc=False):
    """The user is over its quota, and the node reads nothing for ``wait_ms``. Repeated to keep the connection alive."""

    TYPE: ClassVar[int] = 252
    wait_ms: int
