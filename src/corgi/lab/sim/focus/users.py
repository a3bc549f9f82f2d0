"""The focus on users: accounts, rules and tokens change under faults, and every node's decisions must follow.

Each account is set up once, with a role and a token, and then ends in one way. No step undoes another, so a request
that is applied late cannot blur the expected decision. The probes log in and are authorized by a real guard.

A change is promised to the nodes that were connected when it was acknowledged, and to all nodes once they have healed.

Once a change is acknowledged, the connected nodes decide by it and have closed the affected connections; after healing,
all nodes (``access-not-granted``, ``access-not-revoked``).
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from math import inf
from random import Random
from typing import Literal, override

from corgi.base.auth import roles
from corgi.base.auth.certificate_times import CertificateTimes
from corgi.base.auth.directory import Edit, TokenRecord
from corgi.base.auth.policy import record_of
from corgi.base.auth.security import OPEN, Security
from corgi.base.auth.tokens import SECRET_BYTES, digest_of, token_text
from corgi.base.cluster.command import Buffer
from corgi.base.errors import BY_CODE, CorgiError
from corgi.base.ports import Message
from corgi.broker.users.changes import SPREAD_S
from corgi.broker.users.guard import Guard
from corgi.lab.sim.checks.true_time import Deadline, Kind
from corgi.lab.sim.clients.client import Client
from corgi.lab.sim.clients.context import RunContext
from corgi.lab.sim.cluster import ClusterOptions
from corgi.lab.sim.faults import Faults
from corgi.lab.sim.focus.scenario import Scenario
from corgi.lab.sim.process import Process
from corgi.wire.messages import CreateTopic, WireMessage
from corgi.wire.user_messages import TOKEN, ChangeUsers, ChangeUsersReply, Login

ENDINGS = ("revoke", "revoke-token", "remove-user", "expiry", "never")
EXPIRY_S = 0.8
DAY_S = 86_400
NOTICE_S = 0.5  # by when a running node has closed the connections of an expired token
CALM_S = 1.5  # after the last change and the last fault, by when every node has the directory
TIMEOUT_MS = 1_500
_GONE = (BY_CODE["unknown-user"].number, BY_CODE["unknown-token"].number)  # an earlier attempt has succeeded
_NOTHING = memoryview(b"")
_NEVER = Deadline(Kind.DELAY, 0.0, inf)


class _Port:
    """The connection under a probe's guard."""

    remote = "probe:1"
    certificate = ""
    certificate_times = CertificateTimes()

    def __init__(self) -> None:
        self.closed = self.retryable = False

    def fail(self, error: CorgiError) -> None:
        self.closed, self.retryable = True, error.retryable

    protocol_failed = fail

    def reply(self, correlation: int, response: Message, payload: Sequence[Buffer] = ()) -> None: ...

    def push(self, message: Message, payload: Sequence[Buffer]) -> None: ...

    def buffered(self) -> int:
        return 0

    def admit(self) -> None: ...

    def throttle(self, paused: bool) -> None: ...

    def pause(self) -> None: ...

    def resume(self) -> None: ...


@dataclass(slots=True, eq=False)
class _Account:
    """A user who may create the topic of its own name.

    Attributes:
        valid_until: The earliest world time at which an administrator may take that right.
        ended_at: When that has certainly happened, on a node that is current.
        earliest: The earliest expiry of its token, and ``latest`` the latest.
        connections: Its logins, which must not outlast the right.
    """

    name: str
    token: bytes
    ending: str
    valid_until: float = inf
    ended_at: float = inf
    earliest: Deadline = _NEVER
    latest: Deadline = _NEVER
    connections: list[tuple[Process, _Port]] = field(default_factory=list)


class Users(Scenario):
    """Two administrators set up and end accounts, and each acknowledgement is followed by probes."""

    fault_kinds = ("kill", "power", "pause", "isolate", "one-way", "slow-link", "slow-disk", "client-cut")
    required = ("access_allowed",)
    checks = ("access-not-granted", "access-not-revoked")

    def __init__(self, context: RunContext, faults: Faults) -> None:
        super().__init__(context, faults)
        self.accounts: list[_Account] = []  # those whose setup was acknowledged
        self._administrators = [_Administrator(self, name) for name in ("alice", "bob")]
        self._calm_at = inf
        self._probed = False

    @classmethod
    @override
    def shape(cls, drawn: ClusterOptions, chance: Random) -> ClusterOptions:
        """In some seeds, only three of four nodes host the Paxos group of the directory."""
        drawn = replace(drawn, groups=1, clock_skew=False)
        return replace(drawn, nodes=4, founders=3) if chance.random() < 0.4 else drawn

    @override
    def start(self) -> None:
        for administrator in self._administrators:
            administrator.start()

    @override
    def unfinished(self) -> list[str]:
        if busy := [one.describe() for one in self._administrators if not one.idle()]:
            return busy
        self._calm_at = min(self._calm_at, self.world.now + CALM_S)
        if self.world.now < self._calm_at:
            return ["the directory is spreading"]
        if self._probed:
            return []
        self._probed = True
        for account in self.accounts:
            self.probe(account, self.running())
        return ["the last probes are running"]

    def running(self) -> list[Process]:
        return [process for node in self.cluster.members if (process := self.cluster.process_of(node)) is not None]

    def probe(self, account: _Account, current: list[Process]) -> None:
        """Check the decisions of nodes that must know the account's last change."""
        for process in current:
            process.call(self._probe, account, process, account.ended_at)  # a paused node may not know a later change

    def probe_expired(self, account: _Account) -> None:
        """Check that no node accepts an expired token, whether or not it is connected to the others."""
        for process in self.running():
            process.call(self._probe_expired, account, process)

    def _probe_expired(self, account: _Account, process: Process) -> None:
        if self._log_in(account, process)[0]:
            self._check_expiry(account, self.world.now, f"{account.name} at node {process.id} is allowed")
        else:
            self.tally.judge("access-not-revoked")

    def _log_in(self, account: _Account, process: Process) -> tuple[bool, Guard, _Port]:
        """Return whether the account has its right on this node, and the connection."""
        users = process.node.services.users
        if users.authority.policy.files is OPEN:
            users.authority.configure(Security(native="required"))
        guard = users.guard(port := _Port())
        guard.authorize(1, Login(TOKEN, account.token), _NOTHING)
        return _may_create(guard, account.name), guard, port

    def _check_expiry(self, account: _Account, at: float, text: str) -> None:
        if self.time.outlives("access-not-revoked", account.latest, at):
            self.context.violate("access-not-revoked", f"{text} after its token's {account.latest}")

    def _check_denial(self, account: _Account, process: Process, port: _Port) -> None:
        """Check that the token may have expired, or that the node may have no date to judge it by.

        A node cannot tell a forward step of its clock from a suspension, so it asks its peers for the date after both.
        """
        now = self.world.now
        if port.retryable:
            lost_at = max(process.runs_since, self.faults.clocks.advanced_at.get(process.id, 0.0))
            has_date = self.time.dated.seconds(lost_at, now) > CALM_S
            denied = self.tally.fails("access-not-granted", broken=True, exemption="" if has_date else "no date")
        else:
            denied = self.time.too_early("access-not-granted", account.earliest, now)
        if denied:
            self.context.violate("access-not-granted", f"{account.name} at node {process.id} is denied after its setup")

    def _probe(self, account: _Account, process: Process, ended_at: float) -> None:
        now, where = self.world.now, f"{account.name} at node {process.id}"
        allowed, guard, port = self._log_in(account, process)
        self.cluster.count("access_allowed" if allowed else "access_denied")
        self.context.history.other_operations += 1
        if _may_create(guard, "foreign"):
            self.context.violate("access-not-revoked", f"{where} may create a topic that was never granted")
        elif now < account.valid_until and not allowed:
            self._check_denial(account, process, port)
        elif now < account.valid_until:
            self.tally.judge("access-not-granted")
            self._check_expiry(account, now, f"{where} is allowed")
        elif now >= ended_at and self.tally.fails("access-not-revoked", allowed):
            self.context.violate("access-not-revoked", f"{where} is allowed after its {account.ending}")
        if any(other is process and not one.closed for other, one in account.connections):
            if now >= ended_at:
                self.context.violate("access-not-revoked", f"{where} is still connected after its {account.ending}")
            elif now >= process.runs_since + NOTICE_S:
                self._check_expiry(account, now - NOTICE_S, f"{where} is still connected")
        if allowed:
            account.connections.append((process, port))


def _may_create(guard: Guard, topic: str) -> bool:
    try:
        return not guard.stranger and guard.authorize(2, CreateTopic(topic, 1), _NOTHING) is not None
    except CorgiError:
        return False


class _Administrator(Client):
    """Handles one account at a time. It abandons one whose setup is in doubt, and repeats an ending until it holds."""

    def __init__(self, scenario: Users, name: str) -> None:
        super().__init__(scenario.context, name)
        self._scenario = scenario
        self._made = 0
        self._stopped = False

    @override
    def start(self) -> None:
        super().start()
        self._later(self._add)

    @override
    def idle(self) -> bool:
        return self._stopped

    def _later(self, step: Callable[..., None], *arguments: object) -> None:
        self.world.after(0.02 + 0.2 * self.chance.random(), step, *arguments)

    def _add(self) -> None:
        if not self.context.producing:
            self._stopped = True
            return
        self._made += 1
        token = token_text(self.chance.randbytes(SECRET_BYTES)).encode()
        account = _Account(f"{self.name}{self._made}", token, self.chance.choice(ENDINGS))
        edits = (Edit("add-user", account.name), _rules("grant", account))
        self._change(edits, lambda error, _: self._later(self._add) if error else self._issue(account))

    def _issue(self, account: _Account) -> None:
        life_s = EXPIRY_S if account.ending == "expiry" else DAY_S
        account.earliest = Deadline(Kind.DELAY, self.world.now, self.world.now + life_s)

        def issued(error: int, current: list[Process]) -> None:
            if not error:
                account.latest = account.earliest.by(self.world.now)
                self.world.at(account.latest.due + self.chance.random(), self._scenario.probe_expired, account)
                self._scenario.accounts.append(account)
                self._scenario.probe(account, current)
            self._later(self._add if error or account.ending in ("expiry", "never") else partial(self._end, account))

        record = TokenRecord(digest_of(account.token), account.name, int(life_s * 1000))
        self._change((Edit("create-token", token=record),), issued)

    def _end(self, account: _Account) -> None:
        account.valid_until = min(account.valid_until, self.world.now)
        edit = {
            "revoke": _rules("revoke", account),
            "revoke-token": Edit("revoke-token", token=TokenRecord(digest_of(account.token), "", 0)),
            "remove-user": Edit("remove-user", account.name),
        }[account.ending]

        def ended(error: int, current: list[Process]) -> None:
            if error and error not in _GONE:
                self._later(self._end, account)
                return
            account.ended_at = self.world.now
            self._scenario.probe(account, current)
            self._later(self._add)

        self._change((edit,), ended)

    def _change(self, edits: tuple[Edit, ...], done: Callable[[int, list[Process]], None]) -> None:
        """Send a change. ``done`` gets an error number, or 0 and the processes that must enforce the change."""
        scenario, session, sent_at = self._scenario, self.session, self.world.now
        process = None if session is None else scenario.cluster.process_of(session.node)
        if process is None:
            done(-1, [])
            return
        injected, before = scenario.faults.injected, [] if scenario.cluster.network.blocked else self._peers(process)

        def answered(reply: WireMessage | None, _: bytes) -> None:
            if not isinstance(reply, ChangeUsersReply) or reply.error:
                done(getattr(reply, "error", -1), [])
            elif self.world.now - sent_at < SPREAD_S and scenario.faults.injected == injected:
                done(0, [process, *[peer for peer in self._peers(process) if peer in before]])
            else:
                done(0, [process])

        if not self.ask(ChangeUsers(edits, False, TIMEOUT_MS), b"", answered, TIMEOUT_MS / 1000 + SPREAD_S):
            done(-1, [])

    def _peers(self, process: Process) -> list[Process]:
        connected = {peer for peer, up, _, _ in process.node.peer_status() if up}
        return [other for other in self._scenario.running() if other.id in connected]


def _rules(action: Literal["grant", "revoke"], account: _Account) -> Edit:
    return Edit(action, rules=tuple(map(record_of, roles.expand(account.name, publish=[account.name]))))
