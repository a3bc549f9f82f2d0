"""The feature level of a cluster, as a sentence."""

from typing import Any

from corgi.cli.terminal import format_duration


def describe_level(document: dict[str, Any]) -> str:
    """Describe the result of ``survey_level`` in one sentence."""
    level, known = document["level"], document["known"]
    if level == known:
        return f"the cluster uses feature level {level}"
    prefix = f"the cluster uses feature level {level}; level {known} "
    if document["awaited"]:
        names = ", ".join(map(str, document["awaited"]))
        return prefix + f"is waiting for node {names} to be upgraded and reachable"
    if document["rises_in_s"] is not None:
        delay = format_duration(document["rises_in_s"])
        return prefix + f"activates automatically in {delay}; to activate it now: corgi cluster level --raise"
    return prefix + "is being activated"
