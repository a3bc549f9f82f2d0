"""Regular expressions from clients.

They are compiled with RE2, whose time is at most proportional to the size of the compiled pattern times the length of
the name.
"""

import re
from typing import Protocol

lazy import re2  # type: ignore[import-untyped, import-not-found, unused-ignore]

from corgi.base.errors import CorgiError

PATTERN_CHARACTERS_MAX = 1_024
PROGRAM_SIZE_MAX = 2_000  # RE2 instructions; bounds the time to match one name to a few milliseconds
UNICODE_CLASSES_MAX = 8

_MEMORY_BYTES_MAX = 128 * 1024  # RE2 stops compiling at this size
_REPETITION_COUNT = re.compile(r"[{,](\d{1,9})(?=,?\})")
_IGNORES_CASE = re.compile(r"\(\?[msU-]*i")


class CompiledPattern(Protocol):
    @property
    def programsize(self) -> int: ...

    def fullmatch(self, text: bytes, /) -> object: ...


def compile_pattern(pattern: str) -> CompiledPattern:
    """Compile a pattern in RE2 syntax. Raises CorgiError "invalid-argument" if it is invalid or too large."""
    _check_parsing_cost(pattern)
    options = re2.Options()
    options.max_mem = _MEMORY_BYTES_MAX
    options.never_capture = True
    options.log_errors = False
    options.encoding = re2.Options.Encoding.LATIN1  # topic names are ASCII, and this keeps character classes small
    try:
        compiled: CompiledPattern = re2.compile(pattern.encode(errors="replace"), options)
    except re2.error as error:
        reason = error.args[0].decode(errors="replace") if isinstance(error.args[0], bytes) else error.args[0]
        raise CorgiError("invalid-argument", f"the pattern is not valid in RE2 syntax: {reason[:200]}") from None
    if compiled.programsize > PROGRAM_SIZE_MAX:
        text = f"the pattern compiles to {compiled.programsize} instructions; the limit is {PROGRAM_SIZE_MAX}"
        raise CorgiError("invalid-argument", text)
    return compiled


def _check_parsing_cost(pattern: str) -> None:
    """Refuse patterns that RE2 would be slow to parse. Its memory limit applies only after parsing."""
    if len(pattern) > PATTERN_CHARACTERS_MAX:
        raise CorgiError("invalid-argument", f"a pattern may have at most {PATTERN_CHARACTERS_MAX} characters")
    if sum(int(count) for count in _REPETITION_COUNT.findall(pattern)) > PROGRAM_SIZE_MAX:
        raise CorgiError("invalid-argument", f"a pattern's repetition counts may add up to at most {PROGRAM_SIZE_MAX}")
    classes = pattern.lower().count("\\p")
    if classes > UNICODE_CLASSES_MAX or (classes and _IGNORES_CASE.search(pattern)):  # case folding takes 16 ms each
        text = f"a pattern may have at most {UNICODE_CLASSES_MAX} Unicode classes, and none together with (?i)"
        raise CorgiError("invalid-argument", f"{text}; topic names are ASCII, so use [a-z] or [[:alpha:]]")
