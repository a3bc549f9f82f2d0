"""The limit on how much of an argument an error message repeats.

``CorgiError`` applies it to every message, so code may quote an argument of any size. Quote text with ``!r``: without
quotes, only its words are recognised.
"""

import re

QUOTED_CHARACTERS_MAX = 200
END_CHARACTERS_MAX = 10_000  # only so much of each end of a message is examined and kept

# A list or string may end with the text, so the search never backtracks.
_ARGUMENT = re.compile(
    r"""
    \[ [^][]* \]?                          # a list
    | (?<!\w) b? ' (?:\\.|[^'\\])* '?      # a string
    | (?<!\w) b? " (?:\\.|[^"\\])* "?
    | (?<!\w) ` [^`]* `?                   # a name, as msgspec quotes it
    | [^\s'"[]+                            # a word
    """,
    re.VERBOSE | re.DOTALL,
)
_CUT_ESCAPE = re.compile(r"""^\\*['"]?""")  # its rest would seem to end the string


def shorten_arguments(text: str) -> str:
    """Return the text with each long string, list or word cut to its beginning."""
    if len(text) <= QUOTED_CHARACTERS_MAX:
        return text
    if len(text) > 2 * END_CHARACTERS_MAX:
        end = _CUT_ESCAPE.sub("", text[-END_CHARACTERS_MAX:])
        text = f"{text[:END_CHARACTERS_MAX]}...{end}"
    return _ARGUMENT.sub(_shortened, text)


def _shortened(match: re.Match[str]) -> str:
    argument = match[0]
    closing = argument[-1] if argument[-1] in "'\"`]" else ""
    if len(argument) <= QUOTED_CHARACTERS_MAX + 2 * len(closing):
        return argument
    return f"{argument[: QUOTED_CHARACTERS_MAX - len('...') + len(closing)]}...{closing}"
