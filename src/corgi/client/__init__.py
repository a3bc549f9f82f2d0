"""The Python SDK: an I/O-free core, an asyncio shell around it, and a synchronous API on top.

Programs should import from ``corgi`` itself. The modules in this package may move.
"""

from corgi.client import forks  # noqa: F401 - it registers its hook
