"""The defaults of consumers' options. Every signature takes them from here, and the SDK reference shows their values.

Those of retries are in ``retry_policy``.
"""

from typing import Final

CONCURRENCY: Final = 64
THREAD_CONCURRENCY: Final = 16  # of the synchronous client
BATCH_CONCURRENCY: Final = 4
BATCH: Final = 500
BATCH_WAIT: Final = "10ms"
ORDER: Final = "key"
SEMANTICS: Final = "at_least_once"
SHARING: Final = "partition"
MODE: Final = "cluster"
READ: Final = "committed"
SESSION_TIMEOUT: Final = "10s"
REBALANCE_TIMEOUT: Final = "30s"
COMMIT_INTERVAL: Final = "100ms"
