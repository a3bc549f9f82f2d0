"""The check that a release's required actions keep the compatibility policy (RELEASING.md, "Required actions").

Each action declares what it changes. A *break* changes what users have written or granted, so it must also state what
they gain. The wording is never interpreted.
"""

import re
from typing import NamedTuple

OPERATIONS = ("upgrade steps", "cluster", "deployment", "monitoring")
BREAKS = ("programs", "scripts", "configuration", "rights")
NO_ACTIONS = "None."
GAIN = "*Gain:*"
SHOWN_CHARACTERS_MAX = 60

# An unindented line begins an action, so that none can hide in a paragraph. Continuation lines are indented.
# An indented declaration is an action too.
_ACTION_START = re.compile(r"\n(?=\S)|(?=- \*\*Changes )")
_DECLARATION = re.compile(r"- \*\*Changes (?P<subjects>[^*]+):\*\*(?P<text>.*)", re.DOTALL)
_CODE = re.compile(r"`([^`]+)`")
_NAME = re.compile(r"[\w-]+")


class Break(NamedTuple):
    """A break, by the texts that it has in backticks."""

    codes: list[str]

    def changes(self, owner: str, part: str) -> bool:
        """Return whether it names both a call, command or route, and one of its parameters or members."""
        words = {word for code in self.codes for word in _NAME.findall(code)}
        return owner in words and part in words

    def removes(self, name: str) -> bool:
        """Return whether it has a name alone, and not as a call or with a value."""
        return any(re.split(r"[ ./]", code)[-1] == name for code in self.codes)


def problems(text: str) -> list[str]:
    """Return why each action in the text of a "Required actions" section cannot be released."""
    found = [(action, _problem(action)) for action in _actions(text)]
    return [f"{action[:SHOWN_CHARACTERS_MAX]!r} {problem}" for action, problem in found if problem]


def breaks(text: str) -> list[Break]:
    """Return the valid breaks of a "Required actions" section."""
    return [Break(_CODE.findall(action)) for action in _actions(text) if not _problem(action) and _is_break(action)]


def _actions(text: str) -> list[str]:
    actions = [action.strip() for action in _ACTION_START.split(text) if action.strip()]
    return [] if actions == [NO_ACTIONS] else actions


def _subjects(action: str) -> list[str]:
    declaration = _DECLARATION.match(action)
    return [] if declaration is None else declaration["subjects"].split(", ")


def _is_break(action: str) -> bool:
    return any(subject in BREAKS for subject in _subjects(action))


def _problem(action: str) -> str:
    declaration = _DECLARATION.match(action)
    if declaration is None:
        return "does not say what it changes"
    if unknown := [subject for subject in _subjects(action) if subject not in OPERATIONS + BREAKS]:
        return f"names the unknown subject {unknown[0]!r}"
    step, _, gain = declaration["text"].partition(GAIN)
    if not step.strip():
        return "gives no step"
    if _is_break(action) and not gain.strip():
        return "is a break, but does not say what users gain"
    return ""
