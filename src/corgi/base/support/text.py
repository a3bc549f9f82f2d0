"""Text that may begin with a byte order mark, as files from Windows tools do."""

import json

_MARKED = ("utf-8-sig", "utf-16", "utf-32")  # these codecs read the mark and remove it


def marked_encoding(head: bytes) -> str | None:
    """Return the codec that the byte order mark at the start names, or None if there is no mark."""
    found = json.detect_encoding(head)  # without a mark, this is only a guess
    return found if found in _MARKED else None


def text_of(content: bytes) -> str:
    """Decode as the byte order mark says, and as UTF-8 without one. Raises UnicodeDecodeError."""
    return content.decode(marked_encoding(content) or "utf-8")
