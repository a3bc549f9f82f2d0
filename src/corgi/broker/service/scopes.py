"""Scopes, which confine an unexpected exception to the request, topic, service or Paxos group that raised it (ADR 50).

All replicas have the same data, so an exception that stopped one node would stop its successors too.

``Scopes.current`` is the owner of the running code: its scope, and the client that it works for. Whatever stores a
callback stores the current owner with it, and later runs the callback as that owner. The hot paths do so inline,
because a ``try`` statement is free and a function call is not. Code whose owner is NODE has no scope: its exceptions
stop the node. So does any exception from consensus, even if a service called it.

Invariant: a scope's state is discarded at every failure, and the scope restarts once per backoff.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from enum import StrEnum
from functools import partial, wraps
from math import inf
from types import TracebackType
from typing import Any, Concatenate, NamedTuple, Protocol, cast

from corgi.base.errors import CorgiError, InvariantError
from corgi.base.ids import GroupId
from corgi.base.ports import ClientSession, Clock
from corgi.base.wake import NO_WAKE

BACKOFF_MIN_S = 1.0
BACKOFF_MAX_S = 30.0
RECOVERED_S = 60.0  # a subject that has not failed for this long after its backoff has recovered
CAUSES_MAX = 1_000  # whose tracebacks are logged
CONSENSUS = "corgi.core.paxos."

# Work on a queue's derived state, which is rebuilt after a failure.
_QUEUE_STATE = frozenset({"dispatcher", "key index", "key search", "key lookup", "cleanup pass"})


class Kind(StrEnum):
    """What an exception stops. The values are public, in metrics and in the status."""

    REQUEST = "request"
    TOPIC = "topic"
    SERVICE = "service"
    GROUP = "group"


class Subject(NamedTuple):
    """The identity of a scope. ``name`` is that of a request type, a service, or a kind of work on a topic."""

    kind: Kind
    name: str
    group: int | None = None
    topic: int | None = None
    partition: int | None = None


@dataclass(slots=True)
class Failures:
    """The recent failures of a subject. ``cause`` is the latest exception's type and location, without any data."""

    cause: str = ""
    count: int = 0
    backoff_s: float = 0.0
    restart_at: float = -inf


class PartitionId(Protocol):
    @property
    def topic(self) -> int: ...

    @property
    def partition(self) -> int: ...


class Reporting(Protocol):
    """The parts of a node through which failures are timed and reported."""

    @property
    def clock(self) -> Clock: ...

    def count(self, name: str, by: int = 1) -> None: ...

    def note(self, name: str, group: GroupId, detail: str = "") -> None: ...


type Owner = tuple[Scope | None, ClientSession | None]
NODE: Owner = (None, None)


class Bind(Protocol):
    """The type of ``Scopes.bind``."""

    def __call__[**P](self, call: Callable[P, None]) -> Callable[P, None]: ...


def unbound[**P](call: Callable[P, None]) -> Callable[P, None]:
    return call


def is_refusal(error: Exception) -> bool:
    """Return whether an exception is an error for the caller, and not a bug."""
    return isinstance(error, CorgiError) and not isinstance(error, InvariantError)


def modules_of(error: Exception) -> set[str]:
    """Return the names of the modules whose code an exception has interrupted."""
    return {entry.tb_frame.f_globals.get("__name__", "") for entry in _traceback(error)}


def _traceback(error: Exception) -> Iterator[TracebackType]:
    entry = error.__traceback__
    while entry is not None:
        yield entry
        entry = entry.tb_next


def _cause_of(error: Exception) -> str:
    """Return the exception's type and the last line in Corgi that it came through."""
    location = "?"
    for entry in _traceback(error):
        module = entry.tb_frame.f_globals.get("__name__", "")
        if module.startswith("corgi.") and module != "corgi.base.errors":
            location = f"{module}:{entry.tb_lineno}"
    return f"{type(error).__name__} at {location}"


def _reraise(error: Exception) -> None:
    raise error


class Scope:
    """Code that fails and restarts as a whole.

    Attributes:
        broken: Whether it has ever failed.
        paused: Whether it has failed, and waits for its restart.
        wake: Called when code runs in this scope. It puts the scope's service on the node's ready list.
    """

    __slots__ = ("broken", "discard", "expected", "paused", "restart", "scopes", "subject", "wake")

    def __init__(
        self,
        scopes: Scopes,
        subject: Subject,
        *,
        discard: Callable[[Exception], None] | None = None,
        restart: Callable[[], None] | None = None,
        expected: tuple[type[Exception], ...] = (),
    ) -> None:
        """``discard`` drops the state that an exception may have left half changed. ``restart`` follows the backoff.

        An ``expected`` exception, such as that for a damaged file, discards the state too, but is no bug.
        """
        self.scopes = scopes
        self.subject = subject
        self.discard = discard
        self.restart = restart
        self.expected = expected
        self.broken = False
        self.paused = False
        self.wake = NO_WAKE

    def fail(self, error: Exception) -> None:
        """Report an exception, discard the scope's state, and schedule its restart."""
        self.broken = True
        self.scopes.when_failed(self)
        if not isinstance(error, self.expected):
            self.scopes.record(self, error)
        if self.discard is None:
            return
        try:
            self.discard(error)
        except Exception as second:  # noqa: BLE001 - the state may be too broken even for that
            self.scopes.record(self, second)

    def run(self, call: Callable[..., object], *arguments: object) -> None:
        self.scopes.call_as((self, None), call, *arguments)


class Scopes:
    """The scopes of one node.

    Attributes:
        current: The owner of the running code.
        failures: The subjects that have failed and not yet recovered.
        totals: The number of exceptions since the start.
        due: When ``advance`` must be called (monotonic seconds).
        admit: Called first with every exception. If it raises, the node stops. By default it raises the exception
            again, so that no test can miss a bug. A server replaces it.
        log_traceback: Called once for each distinct cause, with a description of the subject.
        when_failed: Called with each scope that fails, before its state is discarded.
    """

    def __init__(self, host: Reporting, topic_name: Callable[[int], str] = str) -> None:
        self.current: Owner = NODE
        self.failures: dict[Subject, Failures] = {}
        self.totals: Counter[Kind] = Counter()
        self.due = inf
        self.admit: Callable[[Exception], None] = _reraise
        self.log_traceback: Callable[[str, Exception], None] = lambda _subject, _error: None
        self.when_failed: Callable[[Scope], None] = lambda _scope: None
        self._host = host
        self._topic_name = topic_name
        self._paused: dict[Scope, float] = {}  # with the time of the restart
        self._causes: set[str] = set()

    # -- running -------------------------------------------------------------------------------------------------------

    def bind[**P](self, call: Callable[P, None]) -> Callable[P, None]:
        """Return a callback that runs as the current owner, whoever calls it."""
        if self.current is NODE:
            return call
        return cast("Callable[P, None]", partial(self.call_as, self.current, call))

    def call_as(self, owner: Owner, call: Callable[..., object], *arguments: object) -> None:
        outer, self.current = self.current, owner
        if (scope := owner[0]) is not None:
            scope.wake()
        try:
            call(*arguments)
        except Exception as error:  # noqa: BLE001 - see the module
            self.failed(owner, error)
        finally:
            self.current = outer

    def failed(self, owner: Owner, error: Exception) -> None:
        """Handle an exception from code that ran as ``owner``. Raises it again if it must stop the node.

        The client is disconnected and gets no reply, because its request may have taken effect. It then treats the
        outcome as unknown, as after a crash, and all that the node holds for the connection is discarded.
        """
        scope, client = owner
        if scope is None:
            raise error
        scope.fail(error)
        if client is not None and not client.closed:
            client.fail(InvariantError(f"{self.describe(scope.subject)} failed: {_cause_of(error)}"))

    # -- work on a topic -----------------------------------------------------------------------------------------------

    def work_failed(self, name: str, where: PartitionId, error: Exception) -> None:
        """Set a kind of work on one partition aside. The caller discards its state."""
        Scope(self, work_subject(name, where)).fail(error)

    def is_set_aside(self, name: str, where: PartitionId) -> bool:
        """Return whether a kind of work on one partition is in its backoff."""
        if not self.failures:
            return False
        failures = self.failures.get(work_subject(name, where))
        return failures is not None and self._host.clock.now() < failures.restart_at

    # -- failures and restarts -----------------------------------------------------------------------------------------

    def record(self, scope: Scope, error: Exception) -> None:
        """Report a failure, and start a backoff unless one is running."""
        if any(module.startswith(CONSENSUS) for module in modules_of(error)):
            raise error
        self.admit(error)
        now = self._host.clock.now()
        failures = self.failures.setdefault(scope.subject, Failures())
        failures.cause = _cause_of(error)
        failures.count += 1
        self._count(scope.subject)
        if failures.cause not in self._causes and len(self._causes) < CAUSES_MAX:
            self._causes.add(failures.cause)
            self.log_traceback(self.describe(scope.subject), error)
        if now >= failures.restart_at:
            failures.backoff_s = min(max(2 * failures.backoff_s, BACKOFF_MIN_S), BACKOFF_MAX_S)
            failures.restart_at = now + failures.backoff_s
            self._note(scope.subject, failures)
        if scope.restart is not None:
            scope.paused = True
            self._paused.setdefault(scope, failures.restart_at)
        self.due = min(self.due, failures.restart_at)

    def advance(self, now: float) -> None:
        """Restart the scopes whose backoff has ended, and forget the subjects that have recovered."""
        for scope in [scope for scope, restart_at in self._paused.items() if now >= restart_at]:
            del self._paused[scope]
            scope.paused = False
            assert scope.restart is not None
            scope.run(scope.restart)
        recent = self.failures.items()
        self.failures = {subject: failures for subject, failures in recent if now < failures.restart_at + RECOVERED_S}
        recoveries = [failures.restart_at + RECOVERED_S for failures in self.failures.values()]
        self.due = min([*self._paused.values(), *recoveries], default=inf)

    def describe(self, subject: Subject) -> str:
        """Name a subject for the log and the status."""
        if subject.kind is Kind.GROUP:
            return f"Paxos group {subject.group}"
        if subject.topic is None:
            return f"{subject.kind} {subject.name}"
        partition = "" if subject.partition is None else f", partition {subject.partition}"
        return f"{subject.name} of topic {self._topic_name(subject.topic)}{partition}"

    def _count(self, subject: Subject) -> None:
        self.totals[subject.kind] += 1
        self._host.count("internal_errors")
        if subject.name in _QUEUE_STATE:
            self._host.count("queue_state_rebuilds")

    def _note(self, subject: Subject, failures: Failures) -> None:
        event = "queue-state-rebuilt" if subject.name in _QUEUE_STATE else "internal-error"
        self._host.note(event, GroupId(subject.group or 0), f"{self.describe(subject)}: {failures.cause}")


def work_subject(name: str, where: PartitionId) -> Subject:
    """Return the subject for a kind of work on one partition."""
    return Subject(Kind.TOPIC, name, topic=where.topic, partition=where.partition)


class Scoped(Protocol):
    """An object that belongs to a scope."""

    @property
    def scope(self) -> Scope: ...


def scoped[S: Scoped, **P, R](
    fallback: Callable[[], object] = lambda: None,
) -> Callable[[Callable[Concatenate[S, P], R]], Callable[Concatenate[S, P], R]]:
    """Decorate a method so that it runs in ``self.scope``, and returns ``fallback()`` after an exception."""

    def decorate(method: Callable[Concatenate[S, P], R]) -> Callable[Concatenate[S, P], R]:
        @wraps(method)
        def call(self: S, /, *args: P.args, **kwargs: P.kwargs) -> R:
            scope = self.scope
            scopes = scope.scopes
            outer, scopes.current = scopes.current, (scope, None)
            try:
                return method(self, *args, **kwargs)
            except Exception as error:  # noqa: BLE001 - see the module
                scope.fail(error)
                return cast("Any", fallback())  # type: ignore[no-any-return]
            finally:
                scopes.current = outer

        return call

    return decorate
