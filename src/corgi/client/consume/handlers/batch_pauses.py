"""The pauses of open batches after a failure, when no leader wakes them."""

PAUSE_MIN_S = 0.25
TURN_PAUSE_S = 0.005  # between the turns of two batches
JOB_PAUSE_S = 0.000_01  # in addition, for each job of a batch


class BatchPauses:
    """Spaces the turns of one worker's batches, so that any number of them leaves time for new ones."""

    def __init__(self) -> None:
        self._last_at = 0.0

    def pause_s(self, now: float, jobs: int) -> float:
        """Return how long to postpone a batch with this many jobs."""
        self._last_at = max(self._last_at, now + PAUSE_MIN_S) + TURN_PAUSE_S + jobs * JOB_PAUSE_S
        return self._last_at - now
