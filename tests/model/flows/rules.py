"""The rules for flows. Their timing is open, so these judge what the attempts have done and seen."""

from collections import Counter, defaultdict
from math import inf
from typing import Any

import msgspec

from model.flows.plans import FUNCTIONS, branches_of, named, waits_in
from model.states import Mismatch, State, expect

TIMED_OUT = "timed out"
CAUGHT = "caught"
ROUNDING_S = 0.05


class FlowModel(State):
    """It has no alternatives, because a ``Flow`` records what may have happened."""


class Task(msgspec.Struct, frozen=True):
    """The argument of a flow. ``repairs`` counts the retries of dead letters before its root was submitted."""

    plan: list[Any]
    repairs: int
    parent: str = ""  # a token
    place: str = ""  # the name of the call, and the position in it


class IdempotencyKeys:
    """Each step has one key, also in a child that replaces a failed one. No other step has that key."""

    def __init__(self):
        self._keys = {}  # by lineage and name
        self._steps = {}  # by key

    def use(self, flow, name, key):
        step = (*flow.lineage, name)
        if self._keys.setdefault(step, key) != key:
            raise Mismatch("a step's idempotency key changes", flow.id, name)
        if self._steps.setdefault(key, step) != step:
            raise Mismatch("two steps share an idempotency key", self._steps[key], step)


class Flow:
    """What is known about the job with one token.

    Attributes:
        executions: By step, the values that its work has returned.
        seen: By name, the first value that an attempt has seen. ``seen_at`` has the time.
        reached_at: By name, when an attempt has first come there.
        offered: By name, the values that may have been sent. ``sent_at`` has the time at which one was accepted.
        errors: How many attempts have raised an exception. ``died_at`` has the times of the final ones.
        offered_at: By value, when its sending began.
        postponed_at: By name, when a wait has first postponed the job. Its timeout had begun by then.
        is_handled: Whether its caller has caught its failure, so that its letter may be refused or its retry cancelled.
        lineage: What it shares with the children that replace it: its root's ID, and the places below that.
        revived_after: Its number of deaths when its letter was certainly retried, while its caller was a dead letter.
    """

    def __init__(self, id_, task, parent):
        self.id = id_
        self.task = task
        self.parent = parent
        self.children = defaultdict(list)  # by place
        self.first_offsets = set()
        self.executions = defaultdict(list)
        self.failures = Counter()
        self.seen = {}
        self.seen_at = {}
        self.reached_at = {}
        self.offered = defaultdict(list)
        self.sent_at = {}
        self.errors = 0
        self.died_at = []
        self.offered_at = {}
        self.postponed_at = {}
        self.lineage = (id_,) if parent is None else (*parent.lineage, task.place)
        self.revived_after = None
        self.has_returned = False
        self.may_be_dropped = False
        self.is_handled = False
        self.was_cancel_requested = False
        self.was_cancelled = False

    @property
    def function(self):
        return next(name for name in FUNCTIONS if f".{name}/" in self.id)

    @property
    def deaths(self):
        return len(self.died_at)

    @property
    def is_revived(self):
        return self.revived_after == self.deaths

    @property
    def may_be_cancelled(self):
        return (
            self.was_cancel_requested or self.is_handled or (self.parent is not None and self.parent.may_be_cancelled)
        )

    @property
    def must_be_cancelled(self):
        """A child that has ended, even as a dead letter, does not pass a cancellation on."""
        if self.was_cancelled:
            return True
        may_have_ended = self.has_returned or (self.deaths and not self.is_revived)
        return not may_have_ended and self.parent is not None and self.parent.must_be_cancelled

    @property
    def has_waiting_child(self):
        children = [child for some in self.children.values() for child in some]
        return any(not (child.has_returned or child.deaths or child.may_be_cancelled) for child in children)

    def add_child(self, child):
        earlier = self.children[child.task.place]
        earlier.append(child)
        if any(one.is_revived and not one.may_be_cancelled for one in earlier):
            raise Mismatch("a retried child is also submitted again", [one.id for one in earlier])
        may_have_failed = sum(bool(one.deaths or one.may_be_cancelled) for one in earlier)
        if len(earlier) - 1 > min(self.deaths, may_have_failed):
            raise Mismatch("a child is submitted twice", [one.id for one in earlier])

    def begin_attempt(self, first_offset, number, disturbances):
        self.first_offsets.add(first_offset)
        if len(self.first_offsets) > 1:
            raise Mismatch("a job is stored twice", self.id, self.first_offsets)
        if number > 1 + self.errors + disturbances:
            raise Mismatch("a wait uses an attempt", self.id, number)

    def begin_work(self, name, attempt_began):
        if self.seen_at.get(name, inf) < attempt_began:
            raise Mismatch("a stored step runs again", self.id, name)
        if name.endswith(".then") and self.seen_at.get(name.rsplit(".", 2)[0], inf) < attempt_began:
            raise Mismatch("a branch runs after its race", self.id, name)

    def see(self, name, value, now):
        self.seen_at.setdefault(name, now)
        expect("value in a later attempt", value, self.seen.setdefault(name, value), self.id, name)

    def end_delay(self, name, seconds, now):
        if now < self.reached_at[name] + seconds - ROUNDING_S:
            raise Mismatch("a sleep or a timeout ends early", self.id, name)

    def may_have_timed_out(self, name, now):
        """A dead flow's outcome can also have expired, and then nothing shows that its letter can be retried."""
        seconds = dict(waits_in(named(self.task.plan)))[name]
        return self.deaths or (seconds is not None and now >= self.reached_at.get(name, inf) + seconds - ROUNDING_S)

    def time_out(self, name, seconds, now):
        self.end_delay(name, seconds, now)
        if self.sent_at.get(name, inf) < self.reached_at[name] + seconds - ROUNDING_S:
            raise Mismatch("a wait misses its value", self.id, name)

    def receive(self, name, seconds, value):
        """A retried dead letter can start a wait again, which then takes a late value."""
        due_at = self.postponed_at.get(name, inf) + seconds + ROUNDING_S
        if self.offered_at[value] > due_at and not self.deaths:
            raise Mismatch("a wait takes a value that is late", self.id, name)

    def child_fails(self, place, state):
        children = self.children[place]
        is_dead = state == "dead" and any(child.deaths for child in children)
        is_cancelled = self.may_be_cancelled or any(child.may_be_cancelled for child in children)
        if not (is_dead or (state == "cancelled" and is_cancelled)):
            raise Mismatch(f"a child ends as {state} without a reason", self.id, place)

    def handle(self, place):
        for child in self.children[place][-1:]:
            child.is_handled = True

    def check_value(self, value):
        if not self._allows(named(self.task.plan), value):
            raise Mismatch("a flow has another value than its plan", self.id, value)

    def _allows(self, operations, values):
        """Interpret a plan without a journal, and return whether it can have this value."""
        if not isinstance(values, list) or len(values) != len(operations):
            return False
        return all(self._allows_one(*operation, value) for operation, value in zip(operations, values, strict=True))

    def _allows_one(self, name, operation, value):
        match operation[0]:
            case "step" | "broken":
                return value == self.seen.get(name) and value in self.executions[name]
            case "caught":
                return value == self.seen.get(name) and (value == CAUGHT or value in self.executions[name])
            case "race":
                return value == self.seen.get(name) and bool(self.executions[f"{name}.{value}.then"])
            case "wait":
                return value == self.seen.get(name) and (value == TIMED_OUT or value in self.offered[name])
            case "branches":
                return all(map(self._allows, branches_of(name, operation), value, strict=False))
            case "call" | "call_all":
                places = [f"{name}/{position}" for position in range(len(operation[3:]))]
                return len(value) == len(places) and all(map(self._allows_result, places, value, strict=False))
        return value is None

    def _allows_result(self, place, value):
        if isinstance(value, str):
            self.child_fails(place, value)
            return True
        return any(one.has_returned and one._allows(named(one.task.plan), value) for one in self.children[place])
