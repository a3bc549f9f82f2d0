"""Grouping of error texts that differ only in values such as ids, amounts and addresses."""

import re
from functools import lru_cache
from hashlib import blake2b

PLACEHOLDER = "…"
PATTERN_CHARACTERS_MAX = 200

_EXCEPTION = re.compile(r"[A-Za-z_][\w.]*(?::\s|$)")
_WORD = re.compile(r"(?i:\b(?:http|status|code|errno|error)[ =:]{1,2}\d{1,3}\b(?!\.\d))|(\w+(?:[-.,:/@+]\w+)*)")
_VALUE = re.compile(r"[\d@]")


def error_pattern(error: str) -> str:
    """Return the first line of an error, with each word that contains a digit or "@" replaced by "…".

    The exception class and status codes ("HTTP 503", "Errno 28") are kept, because they distinguish causes. Of a
    Python traceback, the last line is used.

    Example: "CardDeclined: order A-1042 (HTTP 402)" becomes "CardDeclined: order … (HTTP 402)".
    """
    lines = error.strip().splitlines() or [""]
    return _pattern(lines[-1 if lines[0].startswith("Traceback") else 0][:PATTERN_CHARACTERS_MAX])


def error_kind(pattern: str) -> str:
    """Return the ID by which commands and links select the letters with this pattern."""
    return blake2b(pattern.encode(), digest_size=6).hexdigest()


@lru_cache(maxsize=1_024)
def _pattern(line: str) -> str:
    exception = _EXCEPTION.match(line)
    kept = exception.end() if exception else 0
    return line[:kept] + _WORD.sub(_masked, line[kept:])


def _masked(word: re.Match[str]) -> str:
    return PLACEHOLDER if word[1] and _VALUE.search(word[1]) else word[0]
