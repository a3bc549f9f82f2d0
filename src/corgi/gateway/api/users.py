"""Administration of users and tokens."""

from typing import Annotated, Any

import msgspec
from litestar import delete, get, patch, post, put
from litestar.params import JSONBody, PathParameter, QueryParameter

from corgi import AuditEntry, Denial, TokenInfo, UserInfo
from corgi.base.auth.tokens import ACCESS_KEY_PREFIX
from corgi.base.errors import CorgiError
from corgi.gateway.api.common import After, Client, Duration, Limit, Name, Page, Shared, bytes_of, page_of, seconds_of
from corgi.gateway.bodies import GatewayRequest
from corgi.gateway.callers import credentials_of
from corgi.gateway.context import Gateway
from corgi.gateway.messages import text_or_base64

UserPath = Annotated[str, PathParameter(description="The user's name.", max_length=249)]
_Quota = Annotated[int, msgspec.Meta(ge=0, le=2**53)]


class Roles(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """Roles of a user. A pattern is a name, or a prefix followed by `*`.

    Attributes:
        admin: May do everything.
        monitor: May describe everything.
        publish: Patterns of the topics that it may publish to.
        consume: Patterns of the topics that it may consume.
        groups: Patterns of the consumer groups that it may use.
        view_jobs: Patterns of the consumer groups whose jobs it may view but not change.
    """

    admin: bool = False
    monitor: bool = False
    publish: list[Name] = []
    consume: list[Name] = []
    groups: list[Name] = []
    view_jobs: list[Name] = []


class NewUser(Roles, kw_only=True):
    """A user to add.

    Attributes:
        name: Its name.
        password: Its password. Without one, it needs a token.
    """

    name: Name
    password: str | None = None


class NewPassword(msgspec.Struct, forbid_unknown_fields=True):
    """A password change. Without `keep_old`, it revokes the user's tokens and closes its connections.

    Attributes:
        password: The new password.
        keep_old: Also accept the current password for 7 days, or until it is dropped.
    """

    password: str
    keep_old: bool = False


class Quotas(msgspec.Struct, forbid_unknown_fields=True):
    """A change of a user's quotas on each node. An omitted quota stays as it is, and 0 removes it.

    Attributes:
        connections: The maximum number of connections. Each password or token in use on a gateway counts as one.
        bytes_per_s: The maximum traffic, in both directions together.
    """

    connections: _Quota | None = None
    bytes_per_s: _Quota | None = None


class NewToken(msgspec.Struct, forbid_unknown_fields=True):
    """A token to create. With a topic, a key and a group, it may only consume that queue.

    Attributes:
        user: Its owner. By default, the caller.
        expires: Its lifetime.
        topic: The queue's topic.
        key: The queue's key, as text.
        key_base64: The queue's key in Base64, if it is not text.
        group: The consumer group in which it consumes the queue.
        description: A note for lists.
        sqs: Also return it as an AWS access key for the SQS API. The gateway needs `--gateway-keys`.
    """

    user: Name | None = None
    expires: Duration = "30d"
    topic: Name | None = None
    key: str | None = None
    key_base64: str | None = None
    group: Name | None = None
    description: str = ""
    sqs: bool = False


class IssuedToken(msgspec.Struct, omit_defaults=True):
    """A token.

    Attributes:
        id: Identifies it in lists and for revocation.
        user: Its owner.
        expires_ms: When it expires, in milliseconds since 1970.
        description: Its note.
        topic: The topic of the only queue that it may consume.
        group: The consumer group in which it consumes the queue.
        key: The queue's key, if that is text.
        key_base64: The queue's key, if not.
        secret: The value for the `Authorization` header. It is returned only when the token is created.
        access_key_id: The AWS access key ID, if the token was just created with `sqs`.
        secret_access_key: The secret of that access key.
        unconfirmed: It is from a restored backup, and is refused until `corgi token confirm`.
    """

    id: str
    user: str
    expires_ms: int
    description: str
    topic: str | None = None
    group: str | None = None
    key: str | None = None
    key_base64: str | None = None
    secret: str | None = None
    access_key_id: str | None = None
    secret_access_key: str | None = None
    unconfirmed: bool = False


class Login(msgspec.Struct):
    """The caller's identity.

    Attributes:
        user: The user, or `ANONYMOUS`.
        method: How it logged in.
        roles: Its roles.
    """

    user: str
    method: str
    roles: list[str]


@get("/whoami")
async def whoami(mq: Client) -> Login:
    """Identify the caller"""
    identity = await mq.whoami()
    return Login(identity.user, identity.method, list(identity.roles))


@get("/users")
async def list_users(mq: Client, after: After = None, limit: Limit = 100) -> Page[UserInfo]:
    """List users"""
    return page_of(await mq.users.list(), lambda user: user.name, after, limit)


@post("/users")
async def add_user(mq: Client, data: JSONBody[NewUser]) -> UserInfo:
    """Add a user"""
    return await mq.users.add(data.name, password=data.password, **_roles(data))


@get("/users/{user:str}")
async def describe_user(mq: Client, user: UserPath) -> UserInfo:
    """Describe a user"""
    return await mq.users.describe(user)


@delete("/users/{user:str}")
async def remove_user(mq: Client, user: UserPath) -> None:
    """Remove a user and its tokens"""
    await mq.users.remove(user)


@post("/users/{user:str}/grant", status_code=200)
async def grant_roles(mq: Client, user: UserPath, data: JSONBody[Roles]) -> UserInfo:
    """Grant roles"""
    return await mq.users.grant(user, **_roles(data))


@post("/users/{user:str}/revoke", status_code=200)
async def revoke_roles(mq: Client, user: UserPath, data: JSONBody[Roles]) -> UserInfo:
    """Revoke roles"""
    return await mq.users.revoke(user, **_roles(data))


@put("/users/{user:str}/password", status_code=204)
async def set_password(request: GatewayRequest, gateway: Shared, user: UserPath, data: JSONBody[NewPassword]) -> None:
    """Change a password"""
    credentials = credentials_of(request.scope)
    # A client that changes its own password stays logged in, so it must not serve others who present the old one.
    caller = await gateway.pool.acquire(credentials, is_shared=credentials.user != user or data.keep_old)
    try:
        await caller.mq.users.set_password(user, data.password, keep_old=data.keep_old)
    finally:
        gateway.pool.release(caller)


@delete("/users/{user:str}/old-password")
async def drop_old_password(mq: Client, user: UserPath) -> None:
    """Stop accepting the old password"""
    await mq.users.drop_old_password(user)


@patch("/users/{user:str}/quotas")
async def set_quotas(mq: Client, user: UserPath, data: JSONBody[Quotas]) -> UserInfo:
    """Change a user's quotas"""
    return await mq.users.set_quota(user, connections=data.connections, bytes_per_s=data.bytes_per_s)


@get("/audit")
async def list_audit_entries(mq: Client, after: After = None, limit: Limit = 100) -> Page[AuditEntry]:
    """List administrative changes, newest first"""
    page = await mq.users.audit_page(after=after, limit=limit)
    return Page(page.items, page.next)


@get("/denials")
async def list_denials(mq: Client, limit: Limit = 100) -> list[Denial]:
    """List recent denials and failed logins"""
    return await mq.users.denials(limit)


@get("/tokens")
async def list_tokens(
    mq: Client,
    gateway: Shared,
    user: Annotated[str | None, QueryParameter(description="Only this user's tokens.", max_length=249)] = None,
    access_key_id: Annotated[
        str | None, QueryParameter(description="Only the token of this SQS access key.", max_length=249)
    ] = None,
    after: After = None,
    limit: Limit = 100,
) -> Page[IssuedToken]:
    """List tokens"""
    tokens = await mq.tokens.list(user)
    if access_key_id is not None:
        wanted = _token_of(gateway, access_key_id)
        tokens = [token for token in tokens if token.id == wanted]
    return page_of(map(_issued, tokens), lambda token: token.id, after, limit)


@post("/tokens", response_headers={"cache-control": "no-store"})
async def create_token(mq: Client, gateway: Shared, data: JSONBody[NewToken]) -> IssuedToken:
    """Create a token"""
    if data.sqs and gateway.keys is None:
        hint = "start the gateway with --gateway-keys FILE"
        raise CorgiError("invalid-argument", "this gateway has no keys with which to issue access keys", hint=hint)
    token = await mq.tokens.create(
        data.user,
        expires=seconds_of(data.expires, "expires"),
        topic=data.topic,
        key=bytes_of(data.key, data.key_base64, "key"),
        group=data.group,
        description=data.description,
    )
    issued = _issued(token, token.secret)
    if data.sqs and gateway.keys is not None:
        issued.access_key_id, issued.secret_access_key, _ = gateway.keys.issue(token.secret)
    return issued


@delete("/tokens/{token:str}")
async def revoke_token(
    mq: Client,
    gateway: Shared,
    token: Annotated[str, PathParameter(description="The token's ID, or an SQS access key ID.", max_length=249)],
) -> None:
    """Revoke a token, and end its streams"""
    await mq.tokens.revoke(_token_of(gateway, token) if token.startswith(ACCESS_KEY_PREFIX) else token)


def _token_of(gateway: Gateway, access_key_id: str) -> str:
    if gateway.keys is None:
        hint = "start the gateway with --gateway-keys FILE"
        raise CorgiError("invalid-argument", "this gateway has no keys with which to find an access key", hint=hint)
    return gateway.keys.token_id(access_key_id)


def _roles(roles: Roles) -> dict[str, Any]:
    return {name: getattr(roles, name) for name in Roles.__struct_fields__}


def _issued(token: TokenInfo, secret: str | None = None) -> IssuedToken:
    text, encoded = text_or_base64(token.key)
    return IssuedToken(
        token.id, token.user, token.expires_ms, token.description, token.topic, token.group, text, encoded, secret,
        unconfirmed=token.unconfirmed,
    )  # fmt: skip


HANDLERS = (
    whoami, list_users, add_user, describe_user, remove_user, grant_roles, revoke_roles, set_password,
    drop_old_password, set_quotas,
    list_audit_entries, list_denials, list_tokens, create_token, revoke_token,
)  # fmt: skip
