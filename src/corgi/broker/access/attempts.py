"""The limit on password guesses per client address. Accounts are never locked, so an attacker cannot lock a user out.

An address may fail FAILURES_FREE times at once, and then once per FAILURE_S, over all of its connections. A step is
paid for before it is judged, and refunded unless it fails. Guesses in parallel therefore gain nothing.
"""

FAILURES_FREE = 20
FAILURE_S = 0.2
ADDRESSES_MAX = 10_000  # beyond it, the address that failed longest ago is forgotten


class Attempts:
    """The failure budget of each address."""

    def __init__(self) -> None:
        self._spent_to: dict[str, float] = {}

    def take(self, address: str, now: float) -> float:
        """Pay for one step and return 0, or return the seconds until the address can afford one."""
        spent_to = max(self._spent_to.get(address, float("-inf")), now - FAILURES_FREE * FAILURE_S) + FAILURE_S
        if spent_to > now + 1e-6:
            return spent_to - now
        self._spent_to.pop(address, None)
        if len(self._spent_to) >= ADDRESSES_MAX:
            del self._spent_to[next(iter(self._spent_to))]
        self._spent_to[address] = spent_to
        return 0.0

    def refund(self, address: str) -> None:
        """Return the payment for a step that did not fail."""
        if address in self._spent_to:
            self._spent_to[address] -= FAILURE_S
