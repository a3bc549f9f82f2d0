"""The names of a cursor's pages, which hold the data that does not fit in its metadata (ADR 94).

A page is named after its content, and is stored before the checkpoint whose metadata names it. Each change of the
cursor deletes the pages that its metadata does not name. So a page takes effect atomically with its checkpoint, and a
reset or another kind of consumer frees it.
"""

import re
from hashlib import blake2b

from corgi.base.limits import KIB

PAGE_BYTES_MAX = 768 * KIB
CURSOR_BYTES_MAX = 4 * PAGE_BYTES_MAX  # in all pages of a cursor
CURSOR_PAGES_MAX = 64
_NAME = re.compile(r"/[0-9a-f]{16}")


def page_name(page: bytes) -> str:
    """Return the text by which a cursor's metadata names a page."""
    return "/" + blake2b(page, digest_size=8).hexdigest()


def named_pages(metadata: str) -> list[str]:
    """Return the names of the pages in a cursor's metadata."""
    return _NAME.findall(metadata)
