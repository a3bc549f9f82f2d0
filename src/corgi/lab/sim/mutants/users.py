"""Mutants of the user directory: changes that are acknowledged before, or without, being enforced."""

from collections.abc import Callable
from typing import Any

from corgi.base.auth.policy import Policy
from corgi.broker.users.copy import DirectoryCopy
from corgi.lab.sim.mutants.mutant import Mutant
from corgi.lab.sim.run import Options

Patch = tuple[object, str, Callable[..., Any]]


def acknowledge_before_spreading() -> Patch:
    return DirectoryCopy, "spread", lambda _self, _version, _timeout_s, done: done()


def keep_connections() -> Patch:
    return Policy, "takes_from", lambda _self, _before, _user: False


USERS = Options(focus="users")

USER_MUTANTS: dict[str, Mutant] = {
    "change-not-spread": Mutant(
        "a change of users is acknowledged once the connected nodes enforce it",
        (acknowledge_before_spreading,),
        ("access-not-granted", "access-not-revoked"),
        options=USERS,
    ),
    "revoked-stays-connected": Mutant(
        "losing a permission closes the user's connections",
        (keep_connections,),
        ("access-not-revoked",),
        options=USERS,
    ),
}
