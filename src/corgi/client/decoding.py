"""The lock that makes msgspec's first use of a type safe in threads.

msgspec caches a description of each struct, named tuple and dataclass on its class. To support recursive types, it
stores the description before filling it in. The race:

1. One thread uses a type for the first time. msgspec stores the empty description, and runs Python code to resolve
   the annotations of nested types.
2. The interpreter switches to another thread, which finds the description and decodes with it.
3. That thread follows a null pointer, and the process dies with SIGSEGV.

A decoder for a fixed type is therefore created at import. Code that learns the type only at run time, or that calls
``msgspec.convert`` or ``msgspec.inspect``, holds ``DECODER_LOCK``. A finished decoder can be shared without it.
"""

import os
import threading

DECODER_LOCK = threading.RLock()

if hasattr(os, "register_at_fork"):  # a child must inherit neither a held lock nor an unfinished description
    os.register_at_fork(
        before=DECODER_LOCK.acquire, after_in_parent=DECODER_LOCK.release, after_in_child=DECODER_LOCK.release
    )
