"""The set of states that the manual allows, given everything that has been observed.

A call takes effect at some moment before it returns, and the manual leaves some choices open. Each alternative is a
state of its own. An observation removes the states that contradict it, and a program fails when none is left.
"""

from contextvars import ContextVar
from typing import NamedTuple

import msgspec

STATES_MAX = 2_000
NOT_APPLIED = "not applied"
ANY_RESULT = "any result"  # the call has taken effect
UNKNOWN_OUTCOME = "unknown outcome"  # the call is in doubt, so it may have taken effect
UNAVAILABLE = "refused because of a fault"  # the call has not taken effect, and never will

_answers = ContextVar("answers")
_encode = msgspec.msgpack.Encoder().encode


class Mismatch(Exception):
    """A difference between the product and the manual. ``rule`` has no details, so it survives shrinking."""

    def __init__(self, rule, *details):
        super().__init__(": ".join([rule, *map(str, details)]))
        self.rule = rule


class Stall(Mismatch):
    """Work that is due and has not happened. It may take longer than a listing may be wrong."""


class TooManyStates(Exception):
    """The manual allows more outcomes than can be followed, so the program ends without a verdict."""


class Refusal(NamedTuple):
    """The result of a call that must fail, and change nothing."""

    code: str


class PartlyFailed(NamedTuple):
    """The result of a list of independent writes, with the numbers of the messages that have failed."""

    refused: tuple
    in_doubt: tuple


class State(msgspec.Struct, kw_only=True):
    """The base of a model. Every field is typed, because states are copied by encoding them."""

    features: frozenset[str]
    partitions: int
    now: float = 0.0
    step_began: float = 0.0  # the earliest time at which the current step can have had an effect

    def has(self, feature):
        return feature in self.features

    def begin_step(self):
        self.step_began = self.now

    def advance(self):
        """Apply whatever is due at ``now``."""

    def deadlines(self):
        """Return the times at which something becomes due."""
        return []

    def change_leader(self):
        """Forget what the manual allows a new leader not to know."""

    def lose_sessions(self):
        """Allow, until the next step, what follows when no leader is reachable for longer than a session lasts."""


def either():
    """Return False in one state and True in a copy of it, for a choice that the manual leaves open."""
    for answer in _answers.get():
        return answer
    raise _OpenChoice


def expect(what, actual, expected, *details):
    if actual != expected:
        raise Mismatch(f"wrong {what}", f"{actual} instead of {expected}", *details)


class PossibleStates:
    def __init__(self, initial, clock):
        self._decode = msgspec.msgpack.Decoder(type(initial)).decode
        self._clock = clock
        self._calls = ()
        self._branches = [_Branch(_encode(initial), ())]

    def __iter__(self):
        """Yield a copy of each state."""
        return (self._decode(branch.state) for branch in self._branches)

    def __len__(self):
        return len(self._branches)

    def observe(self, event):
        """Apply ``event(state)`` to each state. If all raise Mismatch, raise it and keep them unchanged."""
        now = self._clock()
        kept = {}
        mismatches = []
        for branch in self._with_calls_applied(now):
            for state, _ in self._outcomes(branch.state, event, now, mismatches):
                kept[_Branch(state, branch.results)] = None
        if not kept:
            mismatch = max(reversed(mismatches), key=lambda one: isinstance(one, Stall))
            mismatch.args = ("; or ".join(dict.fromkeys(map(str, reversed(mismatches)))),)
            raise mismatch
        self._branches = list(kept)

    def begin(self, calls):
        """Let each of these steps take effect at any moment until ``end``."""
        self._calls = calls
        self._branches = [_Branch(branch.state, (NOT_APPLIED,) * len(calls)) for branch in self._branches]

    def end(self, results):
        """Keep the states in which the calls have had these results."""
        branches = self._with_calls_applied(self._clock())
        kept = [branch.state for branch in branches if all(map(_agrees, results, branch.results, strict=False))]
        if not kept:
            names = " and ".join(type(call).__name__ for call in self._calls)
            allowed = {branch.results for branch in branches if NOT_APPLIED not in branch.results}
            raise Mismatch(f"wrong result of {names}", f"{results} is not among {sorted(allowed, key=str)}")
        self._calls = ()
        self._branches = [_Branch(state, ()) for state in dict.fromkeys(kept)]

    def after(self, step):
        """Return the states to which a step would lead."""
        outcomes = [self._outcomes(branch.state, step.apply, self._clock(), []) for branch in self._branches]
        return [self._decode(state) for some in outcomes for state, _ in some]

    def _with_calls_applied(self, now):
        """Return the branches, and those in which more of the open calls have taken effect, in any order."""
        branches = list(self._branches)
        known = set(branches)
        for branch in branches:  # which grows
            for index, call in enumerate(self._calls):
                if branch.results[index] != NOT_APPLIED:
                    continue
                for state, result in self._outcomes(branch.state, call.apply, now, []):
                    later = _Branch(state, (*branch.results[:index], result, *branch.results[index + 1 :]))
                    if later not in known:
                        known.add(later)
                        branches.append(later)
            if len(branches) > STATES_MAX:
                raise TooManyStates
        return branches

    def _outcomes(self, encoded, change, now, mismatches):
        """Yield the state and the result of a change, for every sequence of answers to ``either``."""
        scripts = [()]
        for script in scripts:  # which grows
            if len(scripts) > STATES_MAX:
                raise TooManyStates
            _answers.set(iter(script))
            state = self._decode(encoded)
            state.now = now
            try:
                state.advance()
                result = change(state)
            except _OpenChoice:
                scripts += [(*script, False), (*script, True)]
            except Mismatch as mismatch:
                mismatches.append(mismatch)
            else:
                yield _encode(state), result


class _Branch(NamedTuple):
    state: bytes
    results: tuple  # for each open call


class _OpenChoice(Exception):
    pass


def _agrees(actual, expected):
    if actual == UNKNOWN_OUTCOME:
        return True
    if expected == NOT_APPLIED:
        return actual == UNAVAILABLE
    if actual == UNAVAILABLE:
        return False
    if isinstance(actual, PartlyFailed):
        return True
    if expected == ANY_RESULT:
        return not isinstance(actual, Refusal)
    return actual in (expected, ANY_RESULT)
