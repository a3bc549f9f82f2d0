"""The callback with which a part of a node reports that it has work, or an earlier deadline."""

from collections.abc import Callable

type Wake = Callable[[], object]

NO_WAKE: Wake = tuple  # does nothing, and costs less than a Python function
