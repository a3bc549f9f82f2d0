"""The refusal of requests that depend on the date, while a node does not know it."""

from corgi.base.errors import CorgiError


def required(date_ms: int | None) -> int:
    """Return a known date. Raises CorgiError "unsettled", which clients retry, for an unknown one."""
    if date_ms is None:
        raise date_unknown()
    return date_ms


def date_unknown() -> CorgiError:
    """Return the error. Its message has the remedy, as hints are not sent."""
    return CorgiError(
        "unsettled",
        "this node does not know the date, because the clocks of a majority of the nodes are unreachable or differ: "
        "see corgi status",
    )
