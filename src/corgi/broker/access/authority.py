"""The node's view of who is connected and what they may do, shared by all protocols.

Each connection has a ``Caller``. When the directory changes or a token expires, the callers that have lost their login
or any permission are disconnected. That ends their subscriptions, workers and long polls, whatever service holds them.

Invariant: if that is interrupted by an exception, nothing is granted until it has been repeated.
"""

import hmac
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from heapq import heappop, heappush
from typing import Literal, NamedTuple, Protocol

from corgi.base.auth.access import ANONYMOUS, CLUSTER_NAME, EVERYTHING, Consumer, Kind, Operation
from corgi.base.auth.certificate_times import CertificateTimes
from corgi.base.auth.directory import EMPTY, TOKEN_ID_BYTES, Directory, TokenRecord
from corgi.base.auth.policy import Policy
from corgi.base.auth.providers import OutsideIdentity, is_subject
from corgi.base.auth.security import OPEN, RECOVERY, Mode, Security
from corgi.base.auth.tokens import RECOVERY_PREFIX, digest_of
from corgi.base.errors import CorgiError
from corgi.base.jobs.job_results import holds_batches
from corgi.broker.access.attempts import Attempts
from corgi.broker.access.companions import queue_of, results_consumer
from corgi.broker.access.denials import LOGIN, Denial, Denials, RateLimitedLog
from corgi.broker.access.letters import LetterTopics
from corgi.broker.service.dates import date_unknown
from corgi.broker.service.futures import Future
from corgi.broker.service.host import ServiceHost
from corgi.core.state.metadata.topics import Topic

BURST_S = 1.0  # a user may save up this many seconds of its byte quota
REQUEST_BYTES = 1_024  # what each request counts beside its payload, so that a quota also limits small requests
QUERY_BYTES = 16_384  # the same for a request that may involve every Paxos group
QUERIES_PER_S_MIN = 32  # QUERY_BYTES is reduced to allow this many, so that a client with a small quota still starts
THROTTLE_STEP_S = 0.5  # how often a throttled client hears from the node
ATTEMPT_WAIT_S = 3.0  # how long a login step waits for its address's budget; clients give up after 5 s
_OF_QUEUE_TOKEN = 1 << Operation.READ | 1 << Operation.DESCRIBE
DATE_PATIENCE_S = 1.0  # a connection outlasts the round of heartbeats that follows a step of the clock
_NEVER = 2**63

Method = Literal["none", "password", "token", "certificate", "recovery", "provider"]


class Principal(NamedTuple):
    """Who a connection acts as, and how that was established."""

    user: str = ANONYMOUS
    method: Method = "none"
    token: TokenRecord | None = None
    outside: OutsideIdentity | None = None

    @property
    def expires_ms(self) -> int:
        proof = self.token or self.outside
        return _NEVER if proof is None else proof.expires_ms

    def entries_in(self, policy: Policy) -> tuple[str, ...]:
        """Return the users whose rights it has."""
        return (self.user,) if self.outside is None else policy.entries_of(self.outside)


class Connection(Protocol):
    """A client connection of any protocol, as its caller controls it."""

    def fail(self, error: CorgiError) -> None: ...

    def throttle(self, wait_s: float) -> None:
        """Stop reading requests, or continue if ``wait_s`` is 0."""
        ...


class _Closed:
    """A connection that has ended."""

    def fail(self, error: CorgiError) -> None: ...

    def throttle(self, wait_s: float) -> None: ...


_CLOSED = _Closed()


class Caller:
    """The principal and permissions of one connection.

    Attributes:
        entries: The users whose rights it has: its own, or those for the subject and groups of an outside identity.
        queue: The token, if it is restricted to one queue. That restriction applies in every mode.
        unchecked: No request needs a check: the listener is off, or the user is an administrator.
        unfiltered: No reply needs a filter. Unlike ``unchecked``, that is also so while the listener audits.
        bytes_per_s: The user's quota, or 0.
        generation: Changes whenever verdicts may have changed.
        connected_at: The directory's version when the connection was opened.
        spared: The connection is ending its own user's sessions, and stays open for the reply.
    """

    __slots__ = (
        "_authority", "_throttled_to", "address", "admin", "bytes_per_s", "connected_at", "connection", "entries",
        "generation", "mode", "principal", "queue", "spared", "unchecked", "unfiltered",
    )  # fmt: skip

    def __init__(self, authority: Authority, connection: Connection, mode: Mode, address: str) -> None:
        self._authority = authority
        self._throttled_to = 0.0
        self.connection = connection
        self.mode = mode
        self.address = address
        self.connected_at = authority.directory.version
        self.principal = Principal()
        self.queue: TokenRecord | None = None
        self.admin = self.unchecked = self.unfiltered = self.spared = False
        self.bytes_per_s = self.generation = 0
        self.refresh()

    def refresh(self) -> None:
        """Derive the attributes from the principal and the current policy."""
        policy = self._authority.policy
        _, method, token, _ = self.principal
        self.entries = self.principal.entries_in(policy)
        self.queue = token if token is not None and token.topic else None
        is_superuser = not policy.access.superusers.isdisjoint(self.entries) and not self._authority.locked
        self.admin = self.queue is None and (method == "recovery" or is_superuser)
        self.unchecked = self.admin or (self.queue is None and self.mode == "off")
        self.unfiltered = self.admin or (self.queue is None and self.mode != "required")
        self.bytes_per_s = policy.quotas_of(self.entries).bytes_per_s
        self.generation = self._authority.generation

    def operations(self, kind: Kind, name: str) -> int:
        """Return a bit mask of the operations that would succeed on a resource."""
        if self.unfiltered:
            return EVERYTHING
        granted = self._granted(kind, name) if self.mode == "required" else EVERYTHING
        return granted & self._scope(kind, name)

    def may(self, operation: Operation, kind: Kind, name: str) -> bool:
        """Return whether the operation would succeed. For filtering: a refusal is not recorded."""
        return self.unfiltered or bool(self.operations(kind, name) >> operation & 1)

    def has(self, operation: Operation, kind: Kind, name: str) -> bool:
        """Return whether the rules permit the operation, even if the listener only audits them."""
        if self.unchecked:
            return True
        granted = EVERYTHING if self.mode == "off" else self._granted(kind, name)
        return bool((granted & self._scope(kind, name)) >> operation & 1)

    def has_somewhere(self, operation: Operation, kind: Kind) -> bool:
        """Like ``has``, for any resource of this type."""
        if self.unchecked:
            return True
        if self.queue is not None or self._authority.locked:
            return False
        access = self._authority.policy.access
        return any(access.may_somewhere(entry, operation, kind) for entry in self.entries)

    def permits(self, request: str, operation: Operation, kind: Kind, name: str) -> bool:
        """Return whether a request may go ahead, and ``record`` it if the rules deny it."""
        if self.has(operation, kind, name):
            return True
        allowed = self.may(operation, kind, name)
        self.record(request, operation.name.lower(), kind.name.lower(), name, enforced=not allowed)
        return allowed

    def writes_as_consumer(self, topic: str) -> bool:
        """Return whether the caller's records in this retry or dead-letter topic must be marked (``letters``)."""
        if self.unfiltered:
            return False
        return self._authority.policy.access.writes_as_consumer(self.entries, topic)

    def writes_batches(self, topic: Topic) -> bool:
        """Return whether the caller's records in this topic are batches whose callbacks must be checked."""
        return not self.unfiltered and holds_batches(topic.name, topic.settings.results_group)

    def publisher_of(self, topic: str) -> str:
        """Return the first of its entries that may publish to a topic, and not only as a consumer, or else "".

        If the subject has a deny rule, only an entry that is an administrator may.
        """
        access = self._authority.policy.access
        if access.writes_as_consumer(self.entries, topic):
            return ""
        for entry in self.entries:
            if access.may_publish((entry,), topic) and access.may_publish((entry, self.principal.user), topic):
                return entry
        return ""

    def consumer_of(self, topic: str) -> Consumer | None:
        """Return the topic and group that it may read, if ``topic`` is their retry or dead-letter topic."""
        return self._authority.policy.access.consumer_of(self.entries, topic)

    def permits_letter_topic(self, request: str, name: str, *, reserve: bool = False) -> bool:
        """Like ``permits``, for a request that may cause a retry or dead-letter topic to be created."""
        letters, access = self._authority.letters, self._authority.policy.access
        if self.unchecked or letters.admits(access, self.entries, name, reserve=reserve):
            return True
        on_cluster = self.has(Operation.CREATE, Kind.CLUSTER, CLUSTER_NAME)
        return on_cluster or self.permits(request, Operation.CREATE, Kind.TOPIC, name)

    def record(self, request: str, operation: str, resource: str, name: str, *, enforced: bool = True) -> None:
        """Record a denial. Raises CorgiError "unsettled" instead if a newer directory could lift it."""
        if enforced:
            self._authority.check_current(self)
        denial = Denial(self.principal.user, self.address, request, operation, resource, name, enforced)
        self._authority.denials.record(denial)

    @property
    def query_bytes(self) -> int:
        """What a query or an administrative request counts against the quota."""
        return max(REQUEST_BYTES, min(QUERY_BYTES, self.bytes_per_s // QUERIES_PER_S_MIN))

    def charge(self, size: int) -> None:
        """Count bytes in either direction against the quota, and throttle the connection if the user is over it."""
        now, paid_at = self._authority.charge(self.principal.user, size / self.bytes_per_s)
        if paid_at > now:
            running, self._throttled_to = self._throttled_to > 0, paid_at
            if not running:
                self._authority.count("connections_throttled")
                self._throttle()

    def _throttle(self) -> None:
        wait_s = max(self._throttled_to - self._authority.now(), 0.0) if self.bytes_per_s else 0.0
        if self not in self._authority.callers:
            return
        if wait_s:
            self._authority.after(min(wait_s, THROTTLE_STEP_S), self._throttle)
        else:
            self._throttled_to = 0.0
        self.connection.throttle(wait_s)

    def _granted(self, kind: Kind, name: str) -> int:
        if self._authority.locked:
            return 0
        return self._authority.policy.access.joint_operations(self.entries, kind, name)

    def _scope(self, kind: Kind, name: str) -> int:
        queue = self.queue
        if queue is None:
            return EVERYTHING
        inside = name == queue.topic if kind == Kind.TOPIC else kind == Kind.GROUP and name == queue.group
        return _OF_QUEUE_TOKEN if inside else 0


class Authority:
    """The policy in force, and the connected callers.

    Attributes:
        locked: The policy or the callers may be out of date, so only the recovery token has any permission.
        random_bytes: The source of nonces and secrets. The runtime replaces it with a cryptographic one.
        recovery_digest: Returns the digest of the recovery token in the data folder, or empty bytes.
        verify: Checks a provider's access token, except for its dates. The runtime sets it.
    """

    def __init__(self, host: ServiceHost, is_current: Callable[[], bool]) -> None:
        """``is_current`` returns whether the directory is known to be the cluster's newest (``users/copy``)."""
        self._host = host
        self._is_current = is_current
        self.now = host.clock.now
        self.count = host.count
        self.directory = EMPTY
        self.letters = LetterTopics(host)
        self._results_consumer = lambda name: results_consumer(host.meta.topics, name)
        self._queue_of = lambda name: queue_of(host.meta.topics, name)
        self.policy = Policy(OPEN, EMPTY)
        self.generation = 1
        self.locked = False
        self.denials = Denials(host)
        self.callers: dict[Caller, None] = {}
        self.random_bytes: Callable[[int], bytes] = lambda size: host.random.getrandbits(8 * size).to_bytes(size)
        self.recovery_digest: Callable[[], bytes] = bytes
        self.verify: Callable[[bytes], Future[OutsideIdentity]] = _refuse_access_token
        self.spawn = host.driver.spawn
        self.timers: list[tuple[float, int, Callable[[], None]]] = []
        self.expires_ms = _NEVER  # of the connected token that expires first
        self._timers_set = 0
        self._logins = RateLimitedLog(host)
        self._attempts = Attempts()
        self._verifying: set[Caller] = set()  # those with a token that is being checked
        self._connections: dict[str, int] = {}  # by user
        self._paid_at: dict[str, float] = {}  # when each user's past traffic will be within its quota

    def configure(self, files: Security) -> None:
        """Apply the node's configuration. Call this before any client connects."""
        self.policy = self._policy_of(files, self.directory)
        self.generation += 1

    def _policy_of(self, files: Security, directory: Directory) -> Policy:
        return Policy(
            files,
            directory,
            self.letters.source_of,
            self.letters.stored_consumer,
            self._results_consumer,
            self._queue_of,
        )

    def directory_changed(self, directory: Directory) -> None:
        """Adopt a new directory, and disconnect the callers that it no longer covers."""
        before, old = self.policy, self.directory
        self.directory = directory
        first = directory.version and not old.version  # it brings the secret
        with self._locking_on_error():
            if first or self.locked or _rules_in(directory) != _rules_in(old):
                self.policy = self._policy_of(before.files, directory)
                self.generation += 1
                self.locked = False
                self._forget_traffic()
            self._review(before)

    @contextmanager
    def _locking_on_error(self) -> Iterator[None]:
        """After an exception, disconnect everybody who may have lost a login or a permission."""
        try:
            yield
        except Exception:
            self.locked = True
            self.generation += 1
            for caller in self.callers:
                caller.refresh()
            for caller in list(self.callers):
                method = caller.principal.method
                if method != "recovery" and (method != "none" or caller.mode == "required"):
                    self.disconnect(caller)
                    caller.connection.fail(_locked_error())
            raise

    # -- connections ---------------------------------------------------------------------------------------------------

    def connect(self, connection: Connection, mode: Mode, remote: str) -> Caller:
        """Return the caller of a new connection from ``remote`` (host:port). Call ``closed`` when it ends."""
        caller = Caller(self, connection, mode, remote.rpartition(":")[0] or remote)
        self.callers[caller] = None
        return caller

    def closed(self, caller: Caller) -> None:
        """Forget a caller whose connection has ended, and break their reference cycle."""
        self.disconnect(caller)
        caller.connection = _CLOSED

    def disconnect(self, caller: Caller) -> None:
        if caller not in self.callers:
            return
        del self.callers[caller]
        user = caller.principal.user
        if caller.principal.method != "none":
            self._connections[user] -= 1
            if not self._connections[user]:
                del self._connections[user]

    def admit(self, caller: Caller, principal: Principal) -> None:
        """Complete a login. Raises CorgiError "quota-exceeded", or another if the user has just changed."""
        if self.locked and principal.method != "recovery":
            raise _locked_error()
        ended = self._ended(principal, caller.mode)
        if ended:
            self.check_current(caller)
            if principal.method == "password":  # the other methods record their own refusals
                self.login_failed(caller, "Login", principal.user, ended)
            raise CorgiError("authentication-failed", ended)
        if self.may_have_expired(principal):
            raise date_unknown()
        if self._superseded(caller, principal.user):
            raise CorgiError("unsettled", f"the sessions of {principal.user!r} were ended; connect again")
        if (
            caller.mode == "audit"
            and principal.outside is not None
            and self.policy.may_escape_denial(principal.outside)
        ):
            why = _omitted_groups(principal.user)
            self.denials.record(Denial(principal.user, caller.address, "Login", LOGIN, "", why, enforced=False))
        if caller.principal.outside is not None:
            self._renew(caller, principal)
            return
        limit = self.policy.quotas_of(principal.entries_in(self.policy)).connections
        connections = self._connections.get(principal.user, 0)
        if 0 < limit <= connections:
            self.count("connections_over_quota")
            raise CorgiError("quota-exceeded", f"the user {principal.user!r} may have {limit} connections per node")
        self._connections[principal.user] = connections + 1
        caller.principal = principal
        caller.refresh()
        self.expires_ms = min(self.expires_ms, principal.expires_ms)
        self.count("logins")
        self._logins.write("login", f"user {principal.user!r} at {caller.address}, by {principal.method}")

    def _renew(self, caller: Caller, principal: Principal) -> None:
        """Continue a session with a newer access token. One with other rights needs a new connection."""
        if principal.outside is None or principal.user != caller.principal.user:
            raise CorgiError("authentication-failed", "a session can be renewed only by its own subject")
        if set(self.policy.entries_of(principal.outside)) != set(caller.entries):
            error = CorgiError("unsettled", f"the groups of {principal.user!r} have changed; connect again")
            self.disconnect(caller)
            caller.connection.fail(error)
            raise error
        caller.principal = principal
        self.expires_ms = min(self.expires_ms, principal.expires_ms)

    # -- logins --------------------------------------------------------------------------------------------------------

    async def admit_access_token(self, caller: Caller, request: str, token: bytes) -> int:
        """Log in with a provider's token, or renew such a login. Return for how many milliseconds it is valid.

        Raises CorgiError. A refusal is recorded as a failed login.
        """
        if caller in self._verifying:  # or one connection could fill the queue that all logins share
            raise CorgiError("overloaded", "the connection's previous token is still being checked")
        self._verifying.add(caller)
        user = ""
        try:
            identity = await self.verify(token)
            if caller not in self.callers:
                raise CorgiError("closed")
            user = identity.user
            self.admit(caller, Principal(user, "provider", outside=identity))
        except CorgiError as error:
            if error.code == "authentication-failed":
                self.denials.record(Denial(user, caller.address, request, LOGIN, "", error.message))
            raise
        finally:
            self._verifying.discard(caller)
        return max(1, int(identity.expires_ms - self._host.timekeeper.bounds_ms()[1]))

    def outside_principal(self, identity: OutsideIdentity, mode: Mode) -> Principal | None:
        """Return the principal of a verified token, unless it is out of date or locked out."""
        return None if self._outside_ended(identity, mode) else Principal(identity.user, "provider", outside=identity)

    def principal_of(self, token: bytes, mode: Mode) -> Principal | None:
        """Return the principal of a valid token."""
        if token.startswith(RECOVERY_PREFIX.encode()):
            is_valid = hmac.compare_digest(digest_of(token), self.recovery_digest())
            return Principal(RECOVERY, "recovery") if is_valid else None
        principal = self._holder_of(token)
        return None if principal is None or self._ended(principal, mode) else principal

    def why_refused(self, token: bytes, mode: Mode) -> str:
        """Return why ``principal_of`` has refused a token."""
        principal = self._holder_of(token)
        if principal is None or principal.expires_ms <= self._host.timekeeper.bounds_ms()[0]:
            return "the token is unknown, revoked or expired"
        return self._ended(principal, mode)

    def _holder_of(self, token: bytes) -> Principal | None:
        digest = digest_of(token)
        record = self.directory.tokens.get(digest[:TOKEN_ID_BYTES])
        if record is None or not hmac.compare_digest(record.digest, digest):
            return None
        return Principal(record.user, "token", record)

    def may_have_expired(self, principal: Principal) -> bool:
        """Return whether a principal has a token that is not certain to be valid, because the date is unknown."""
        return principal.expires_ms != _NEVER and principal.expires_ms <= self._host.timekeeper.bounds_ms()[1]

    def certified(self, certificate: str, times: CertificateTimes) -> Principal | None:
        """Return the principal of a verified certificate, or None if its name is not a user.

        Raises CorgiError "authentication-failed" if it has expired, or was issued to an earlier user of the same name.
        """
        user = self.policy.users.get(certificate)
        if user is not None and times.expires_ms < self._host.timekeeper.bounds_ms()[0]:
            raise CorgiError("authentication-failed", f"the certificate of {certificate!r} has expired")
        if user is not None and times.issued_ms < user.since:
            raise CorgiError(
                "authentication-failed",
                f"the certificate was issued before an earlier user named {certificate!r} was removed; issue a new one",
            )
        return None if user is None else Principal(certificate, "certificate")

    def attempt(self, caller: Caller, judge: Callable[[], None], until: float | None = None) -> None:
        """Call ``judge`` once the caller's address may try a password. Follow it with ``passed``, unless it fails."""
        if caller not in self.callers:
            return
        now = self.now()
        wait_s = self._attempts.take(caller.address, now)
        if not wait_s:
            judge()
        elif until is not None and now >= until:
            caller.connection.fail(CorgiError("overloaded", "too many logins from this address have failed"))
        else:
            self.after(wait_s, lambda: self.attempt(caller, judge, now + ATTEMPT_WAIT_S if until is None else until))

    def passed(self, caller: Caller) -> None:
        """Record that an attempt was no wrong guess."""
        self._attempts.refund(caller.address)

    def doubt(self, caller: Caller) -> CorgiError | None:
        """Return the retryable error that replaces a refusal if the directory may be stale, or else None.

        A login uses the directory from its first step on, so one that has arrived since then does not help it.
        """
        has_missed_change = caller.principal.method == "none" and caller.connected_at != self.directory.version
        if self._is_current() and not has_missed_change:
            return None
        what = "this node cannot confirm the credentials or permissions, because its user directory may be out of date"
        return CorgiError("unsettled", what)

    def check_current(self, caller: Caller) -> None:
        """Raise the error of ``doubt``, if there is one. Call this before refusing a caller."""
        if (error := self.doubt(caller)) is not None:
            raise error

    def login_failed(self, caller: Caller, request: str, user: str, why: str) -> None:
        """Record a failed login. An unknown name is left out, since it may be a password in the wrong field."""
        known = user if user in self.policy.users else ""
        self.denials.record(Denial(known, caller.address, request, LOGIN, "", why))

    # -- time ----------------------------------------------------------------------------------------------------------

    def after(self, delay_s: float, call: Callable[[], None]) -> None:
        """Run ``call`` at the first ``advance`` after the delay."""
        self._timers_set += 1
        heappush(self.timers, (self.now() + delay_s, self._timers_set, self._host.scopes.bind(call)))

    def advance(self, now: float) -> None:
        """Run the timers that are due, and disconnect the callers whose tokens have expired."""
        while self.timers and self.timers[0][0] <= now:
            heappop(self.timers)[2]()
        if self.expires_ms != _NEVER and self.expires_ms <= self._host.timekeeper.bounds_ms()[1]:
            with self._locking_on_error():
                self._review(self.policy)

    def charge(self, user: str, seconds: float) -> tuple[float, float]:
        """Spend this much of a user's quota. Return the current time, and when the user is within its quota again."""
        now = self.now()
        if user not in self._paid_at and len(self._paid_at) > 2 * len(self._connections) + len(self.policy.users):
            self._forget_traffic()
        paid_at = self._paid_at[user] = max(self._paid_at.get(user, float("-inf")), now - BURST_S) + seconds
        return now, paid_at

    def _forget_traffic(self) -> None:
        """Drop the accounts that are paid or belong to removed users. A provider has any number of subjects."""
        paid = self.now() - BURST_S
        self._paid_at = {
            name: paid_at
            for name, paid_at in self._paid_at.items()
            if paid_at > paid and (name in self.policy.users or is_subject(name))
        }

    def _review(self, before: Policy) -> None:
        access = self.policy.access
        reduced = {} if self.policy is before else dict.fromkeys(access.narrowed_since(before.access), True)
        self.expires_ms = _NEVER
        for caller in list(self.callers):
            user = caller.principal.user
            error = None
            if ended := self._ended(caller.principal, caller.mode):
                error = CorgiError("authentication-failed", ended)
            elif self.may_have_expired(caller.principal) and self._host.timekeeper.unknown_s() > DATE_PATIENCE_S:
                error = date_unknown()
            elif self._superseded(caller, user):
                error = CorgiError("unsettled", f"the sessions of {user!r} were ended; connect again")
            elif self.policy is not before:
                entries = caller.entries
                caller.refresh()
                for entry in {*entries, *caller.entries} - reduced.keys():
                    reduced[entry] = self.policy.takes_from(before, entry)
                has_lost = any(reduced[entry] or entry not in caller.entries for entry in (*entries, *caller.entries))
                if has_lost and caller.mode == "required" and caller.principal.method != "recovery":
                    error = CorgiError("unsettled", f"the permissions of {user!r} were reduced; connect again")
            if error is not None:
                self.count("connections_revoked")
                self.disconnect(caller)
                caller.connection.fail(error)
            else:
                self.expires_ms = min(self.expires_ms, caller.principal.expires_ms)

    def _superseded(self, caller: Caller, user: str) -> bool:
        """Return whether the user's sessions were ended after the connection was opened, even during its login."""
        found = self.policy.users.get(user)
        return found is not None and caller.connected_at < found.sessions_since and not caller.spared

    def _ended(self, principal: Principal, mode: Mode) -> str:
        """Return why a login is no longer valid, or an empty string."""
        user, method, token, outside = principal
        if outside is not None:
            return self._outside_ended(outside, mode)
        if self.policy.files.provider_of(user) is not None:
            return f"{user!r} can log in only through its identity provider"
        if token is not None:
            if token.expires_ms <= self._host.timekeeper.bounds_ms()[0]:
                return "the token has expired"
            if token.id not in self.directory.tokens:
                return "the token was revoked"
            if self.directory.tokens[token.id].unconfirmed:
                return "the token predates a restore or a recovery; an operator must run: corgi token confirm"
            if token.topic and not token.group:
                return "the token names a queue but no consumer group; create another"
        if method == "password" and user in self.directory.users and self.directory.users[user].unconfirmed:
            return "the password predates a restore or a recovery; an administrator must run: corgi token confirm"
        if method in ("none", "recovery") or user in self.policy.users or (user == ANONYMOUS and mode != "required"):
            return ""
        return f"the user {user!r} was removed"

    def _outside_ended(self, identity: OutsideIdentity, mode: Mode) -> str:
        if self.policy.is_locked_out(identity.user):
            return f"{identity.user!r} is locked out"
        if mode == "required" and self.policy.may_escape_denial(identity):
            return _omitted_groups(identity.user)
        return identity.untimely(*self._host.timekeeper.bounds_ms())


def _omitted_groups(user: str) -> str:
    return f"the token of {user!r} omits its groups, and a group of its provider has a deny rule"


def _refuse_access_token(_token: bytes) -> Future[OutsideIdentity]:
    raise CorgiError("authentication-failed", "this node has no identity provider")


def _locked_error() -> CorgiError:
    hint = "connect again, or to another node; see: corgi status"
    return CorgiError("unsettled", "this node cannot check permissions, because of an internal error", hint=hint)


def _rules_in(directory: Directory) -> tuple[object, ...]:
    """Return the parts of a directory from which a policy is built."""
    return directory.users, directory.rules, directory.removed, directory.imported
