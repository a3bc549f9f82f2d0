"""The users service: it holds the parts of this subpackage, and handles the native requests about users.

The directory of users is replicated state of Paxos group 0, which ``changes`` edits. Every node has a ``copy`` of it,
so a ``login`` and the ``guard`` of a connection ask no other node, and keep working without a majority. The price is
that a change must reach every copy before it is in force everywhere.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import override

from msgspec.structs import replace

from corgi.base.auth.access import ANYBODY, CLUSTER_NAME, Kind, Operation
from corgi.base.auth.certificate_times import CertificateTimes
from corgi.base.auth.directory import Directory, Edit, Owner, TokenRecord, UserRecord
from corgi.base.auth.policy import record_of
from corgi.base.auth.providers import OutsideIdentity
from corgi.base.errors import OK, CorgiError
from corgi.base.ids import NodeId, TopicId
from corgi.base.ports import ClientSession
from corgi.broker.access.authority import Authority, Caller, Principal
from corgi.broker.access.declarations import Declarations, handles
from corgi.broker.access.permissions import admin_only, logged_in, on_cluster
from corgi.broker.service.bounds import timeout_s
from corgi.broker.service.host import PaxosGroup, ServiceHost
from corgi.broker.service.service import Service
from corgi.broker.users.changes import META_GROUP, Changes
from corgi.broker.users.copy import DirectoryCopy, Send
from corgi.broker.users.guard import Dispatch, Guard, Port
from corgi.wire import user_messages as u


class Users(Service):
    """The entry point for listeners, peers and the runtime.

    Attributes:
        declarations: The node's requests, which guards authorize.
        dispatch: The node's entry for client requests, which guards use for requests of their own.
        store: Writes the directory to the data folder, in the background.
    """

    def __init__(self, host: ServiceHost, send: Send, votes: Callable[[NodeId], bool]) -> None:
        self._host = host
        self.authority = Authority(host, lambda: self.copy.is_confirmed(votes))
        self.copy = DirectoryCopy(host, send, self._changed)
        self.changes = Changes(host, self.authority, self.copy)
        self.declarations: Declarations
        self.dispatch: Dispatch
        self.store: Callable[[Directory], None] = lambda _: None

    def guard(self, port: Port) -> Guard:
        """Return the guard of a native connection. The port passes it to the node in place of itself."""
        return Guard(self._host, self.authority, port, self.declarations, self.dispatch, self.changes.audit)

    @property
    def lacks_administrator(self) -> bool:
        """Whether this node requires a login and knows of no administrator.

        This is false on a new node until it has received the user directory from its peers.
        """
        policy, options = self.authority.policy, self._host.options
        knows = self.copy.directory.version or (options.node in options.first_replicas and not options.recovering)
        return policy.files.native == "required" and bool(knows) and not policy.access.superusers

    def check_administrator(self) -> None:
        """Raise CorgiError "invalid-configuration" if this node would refuse every login.

        Administrators who cannot log in are only logged, because the other users of such a cluster may be at work.
        """
        policy = self.authority.policy
        if policy.files.native == "required" and policy.access.superusers and not policy.has_administrator:
            text = "no administrator can log in; check identity_providers, or run: corgi user recover"
            self._host.note("no-administrator", META_GROUP, text)
        if self.lacks_administrator:
            raise CorgiError(
                "invalid-configuration",
                'authentication = "required", but the cluster has no administrator',
                hint='for a new cluster, set first_admin; otherwise start with authentication = "audit", and run: '
                "corgi user add NAME --admin",
            )

    def may_scrape(
        self, token: bytes | OutsideIdentity, certificate: str, remote: str, times: CertificateTimes
    ) -> bool | None:
        """Return whether an HTTP client may read the metrics, or None if it must authenticate first.

        ``token`` is one of Corgi's own, or the result of ``authority.verify`` for that of a provider.
        Raises CorgiError "unsettled" if its user directory may be stale.
        """
        authority, mode = self.authority, self.authority.policy.files.metrics
        if mode == "off":
            return True
        caller = Caller(authority, _Unguarded(), mode, remote)
        if token:
            if isinstance(token, bytes):
                principal = authority.principal_of(token, mode)
            else:
                principal = authority.outside_principal(token, mode)
            if principal is not None and not authority.may_have_expired(principal):
                caller.principal = principal
        else:
            with suppress(CorgiError):
                caller.principal = authority.certified(certificate, times) or Principal()
        if caller.principal.method == "none" and mode == "required":
            if token or certificate:
                authority.check_current(caller)
            authority.login_failed(caller, "/metrics", "", "no valid token or certificate")
            return None
        caller.refresh()
        return caller.permits("/metrics", Operation.DESCRIBE, Kind.CLUSTER, CLUSTER_NAME)

    def owner_for(self, client: ClientSession, topic: TopicId) -> Owner | None:
        """Return the owner of a client's future messages, or None if the client is not a user.

        For an outside identity, that is the entry which lets it publish, since its token will not be there to ask.
        The subject is recorded beside it, for a lockout.
        """
        caller = self._caller(client)
        if caller.principal.outside is None:
            return self.owner_named(caller.principal.user)
        known = self._host.meta.topics.by_id.get(topic)
        publisher = "" if known is None else caller.publisher_of(known.name)
        owner = self.owner_named(publisher)
        if owner is None and caller.mode == "required":
            return Owner(caller.principal.user, self.copy.directory.version)  # it is suspended, instead of unchecked
        if owner is not None:
            return replace(owner, subject=caller.principal.user)
        return owner

    def owner_named(self, user: str) -> Owner | None:
        """Return the owner to record for this user, or None if there is no such user."""
        return Owner(user, self.copy.directory.version) if user in self.authority.policy.users else None

    def why_suspended(self, owner: Owner, topic: TopicId) -> str:
        """Return why nothing may be published to a topic on behalf of an owner, or an empty string."""
        policy, found = self.authority.policy, self._host.meta.topics.by_id.get(topic)
        if found is None or self.copy.directory.version < owner.version:
            return ""  # this node knows less than the one that permitted it
        user = policy.users.get(owner.user)
        if user is None or user.since > owner.version:
            return "its owner was removed"
        if policy.is_locked_out(user.name):
            return "its owner is locked out"
        if policy.is_locked_out(owner.subject):
            return f"{owner.subject!r}, who has put it, is locked out"
        if policy.files.native != "required" or user.name in policy.access.superusers:
            return ""
        if not policy.access.may_publish((user.name,), found.name):
            return "its owner may no longer publish to the topic"
        if owner.subject and not policy.access.may_publish((user.name, owner.subject), found.name):
            return f"{owner.subject!r}, who has put it, may no longer publish to the topic"
        return ""

    @override
    def applied(self, group: PaxosGroup) -> None:
        if group.id == META_GROUP and (group.machine.directory is not self.copy.directory):
            self.copy.follow(group)
        if group.id == META_GROUP and self.authority.policy.files.first_admin and not self.copy.directory.version:
            self.changes.seed()

    @override
    def restart(self) -> None:
        if self.authority.locked:
            self._changed()

    def tick(self, now: float) -> None:
        """Run the timers. The node calls this with each heartbeat, so they need no deadline of their own."""
        if self.authority.callers or self.authority.timers:
            self.authority.advance(now)
        if self.copy.awaited:
            self.copy.advance(now)
        if self.authority.policy.old_passwords:
            self.changes.age_passwords(now)

    def _changed(self) -> None:
        self.authority.directory_changed(self.copy.directory)
        self.store(self.copy.directory)

    def _caller(self, client: ClientSession) -> Caller:
        """Return the client's caller. A client without a guard is an anonymous one of an open listener."""
        return client.caller if isinstance(client, Guard) else Caller(self.authority, _Unguarded(), "off", "")

    # -- requests ------------------------------------------------------------------------------------------------------

    @handles(u.Login, permission=logged_in, before_login=True)
    async def _renew_login(self, client: ClientSession, message: u.Login) -> u.LoginReply:
        caller = self._caller(client)
        if caller.principal.outside is None or message.mechanism != u.TOKEN:
            raise CorgiError("invalid-argument", "a connection can log in only once, before its other requests")
        lifetime_ms = await self.authority.admit_access_token(caller, "Login", message.data)
        return u.LoginReply(caller.principal.user, lifetime_ms=lifetime_ms)

    @handles(u.WhoAmI, permission=logged_in)
    def _who_am_i(self, client: ClientSession, correlation: int, _: u.WhoAmI) -> None:
        caller = self._caller(client)
        policy = self.authority.policy
        user, method, token, outside = caller.principal
        holders = (*caller.entries, ANYBODY) if caller.entries and not caller.queue else ()
        rules = tuple([record_of(rule) for holder in holders for rule in policy.access.rules_of(holder)])
        reply = u.WhoAmIReply(user, method, caller.admin, caller.mode == "required", rules, token and _public(token))
        reply = replace(reply, connections_max=policy.quotas_of(caller.principal.entries_in(policy)).connections)
        provider = policy.files.provider_of(user)
        if outside is not None and provider is not None:
            claims = [
                u.ClaimSummary(provider.claim_of(name), name, name in policy.access.superusers)
                for name in (user, *outside.groups)
            ]
            reply = replace(reply, person=outside.person, claims=tuple(claims))
        client.reply(correlation, reply)

    @handles(u.ChangeUsers, permission=logged_in)  # the handler decides: users may manage their own tokens
    def _change(self, client: ClientSession, message: u.ChangeUsers) -> Awaitable[u.ChangeUsersReply]:
        caller = self._caller(client)
        wait_s = timeout_s(message.timeout_ms)
        if message.import_files and message.edits:
            raise CorgiError("invalid-argument", "an import takes no edits")
        if message.import_files:
            return _reply_after(self.changes.import_files(caller, "ChangeUsers", wait_s))
        return _reply_after(self.changes.submit(caller, "ChangeUsers", message.edits, wait_s))

    @handles(u.ListUsers, permission=on_cluster(Operation.DESCRIBE))
    def _list_users(self, client: ClientSession, correlation: int, message: u.ListUsers) -> None:
        policy = self.authority.policy
        users = [
            u.UserSummary(
                name,
                name in policy.access.superusers,
                tuple(sorted(user.credentials)),
                "file" if name in policy.file_users else "directory",
                user.connections,
                user.bytes_per_s,
                policy.why_no_login(name),
                any(one.old is not None for one in user.credentials.values()),
                tuple([one.salting for one in user.credentials.values()]) if message.user else (),
            )
            for name, user in sorted(policy.users.items())
            if message.user in ("", name)
        ]
        rules = policy.access.rules_of(message.user) if message.user else policy.access.rules
        reply = u.ListUsersReply(self.copy.directory.version, tuple(users), tuple(map(record_of, rules)))
        client.reply(correlation, reply)

    @handles(u.ReadUsers, permission=admin_only)
    def _read_users(self, client: ClientSession, correlation: int, message: u.ReadUsers) -> None:
        policy, directory = self.authority.policy, self.copy.directory
        if message.known == directory.version:
            client.reply(correlation, u.ReadUsersReply(directory.version))
            return
        users = [
            directory.users.get(name)
            or UserRecord(name, tuple(map(str, user.credentials.values())), name in policy.access.superusers)
            for name, user in policy.users.items()
        ]
        # A standby gets a restored password once it is confirmed.
        users = [replace(one, credentials=(), old_credentials=()) if one.unconfirmed else one for one in users]
        file_rules = [record_of(rule) for rule in policy.access.rules if rule in policy.file_rules]
        now_ms = self._host.timekeeper.bounds_ms()[0]
        token_users = {one.user for one in directory.tokens.values() if one.expires_ms > now_ms and not one.topic}
        reply = u.ReadUsersReply(
            directory.version,
            tuple(users),
            (*file_rules, *directory.rules),
            directory.removed,
            directory.followed,
            tuple(sorted(policy.file_users)),
            tuple(sorted(token_users)),
        )
        client.reply(correlation, reply)

    @handles(u.CopyUsers, permission=admin_only)
    def _copy_users(self, client: ClientSession, message: u.CopyUsers) -> Awaitable[u.ChangeUsersReply]:
        return _reply_after(self.changes.copy(self._caller(client), message.copy, timeout_s(message.timeout_ms)))

    @handles(u.ListTokens, permission=logged_in)  # the handler decides: users may list their own tokens
    def _list_tokens(self, client: ClientSession, correlation: int, message: u.ListTokens) -> None:
        caller, user, now_ms = self._caller(client), message.user, self._host.timekeeper.bounds_ms()[0]
        if user not in ("", caller.principal.user):
            self.changes.authorize(caller, "ListTokens")
        elif not caller.may(Operation.ALTER, Kind.CLUSTER, CLUSTER_NAME):
            user = caller.principal.user
        tokens = [
            one for one in self.copy.directory.tokens.values() if one.expires_ms > now_ms and user in ("", one.user)
        ]
        client.reply(correlation, u.ListTokensReply(tuple(map(_public, tokens))))

    @handles(u.ListDenials, permission=on_cluster(Operation.ALTER))  # denials name all users' topics and groups
    def _list_denials(self, client: ClientSession, correlation: int, _: u.ListDenials) -> None:
        client.reply(correlation, u.ListDenialsReply(self._host.options.node, self.authority.denials.recent()))


class _Unguarded:
    """The connection of a caller that is not registered, and so is never disconnected or throttled."""

    def fail(self, error: CorgiError) -> None: ...

    def throttle(self, wait_s: float) -> None: ...


async def _reply_after(change: Awaitable[list[Edit] | None]) -> u.ChangeUsersReply:
    """Wait for a change of the directory, and return its reply, with the tokens that it has created."""
    edits = await change or ()
    tokens = [_public(edit.token) for edit in edits if edit.token is not None and edit.action == "create-token"]
    return u.ChangeUsersReply(OK, "", tuple(tokens))


def _public(token: TokenRecord) -> TokenRecord:
    return replace(token, digest=token.id)
