"""The check that a release's required actions keep the compatibility policy (RELEASING.md, "Required actions").

Each action declares what it changes. Its wording is never interpreted.
"""

import re

ALLOWED = ("upgrade steps", "cluster", "deployment", "monitoring")
FORBIDDEN = ("programs", "scripts", "configuration", "rights")
NO_ACTIONS = "None."
SHOWN_CHARACTERS_MAX = 60

# An unindented line begins an action, so that none can hide in a paragraph. Continuation lines are indented.
# An indented declaration is an action too.
_ACTION = re.compile(r"^\S.*|- \*\*Changes .*", re.MULTILINE)
_DECLARATION = re.compile(r"- \*\*Changes (?P<subjects>[^*]+):\*\* \S")


def problems(text: str) -> list[str]:
    """Return why each action in the text of a "Required actions" section cannot be released."""
    text = text.strip()
    if text == NO_ACTIONS:
        return []
    found = [(line, _problem(line)) for line in _ACTION.findall(text)]
    return [f"{line[:SHOWN_CHARACTERS_MAX]!r} {problem}" for line, problem in found if problem]


def _problem(line: str) -> str:
    declaration = _DECLARATION.match(line)
    if declaration is None:
        return "does not say what it changes"
    subjects = declaration["subjects"].split(", ")
    if forbidden := [subject for subject in subjects if subject in FORBIDDEN]:
        return f"asks users to change their {', '.join(forbidden)}, which must keep working"
    if unknown := [subject for subject in subjects if subject not in ALLOWED]:
        return f"names the unknown subject {unknown[0]!r}"
    return ""
