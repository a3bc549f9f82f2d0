"""The bounded in-memory history behind the charts."""

from array import array

Point = tuple[float, float]  # Unix time, value
FINE_S, FINE_POINTS = 1.5, 400
COARSE_S, COARSE_POINTS = 60.0, 360


class Series:
    """Samples of one value: each of the last ten minutes, and one per minute for six hours. At most 12 kB."""

    __slots__ = ("_coarse", "_fine")

    def __init__(self) -> None:
        self._fine = array("d")  # time and value, alternating
        self._coarse = array("d")

    def add(self, at: float, value: float) -> None:
        """Record a sample, unless it follows the previous one too closely."""
        for tier, step_s, points_max in ((self._fine, FINE_S, FINE_POINTS), (self._coarse, COARSE_S, COARSE_POINTS)):
            if not tier or at - tier[-2] >= step_s:
                tier.extend((at, value))
                del tier[: -2 * points_max]

    def since(self, start: float) -> list[Point]:
        """Return the samples from ``start`` on, oldest first."""
        fine = list(zip(self._fine[::2], self._fine[1::2], strict=True))
        older = []
        if fine and start < fine[0][0]:
            older = [one for one in zip(self._coarse[::2], self._coarse[1::2], strict=True) if one[0] < fine[0][0]]
        return [point for point in older + fine if point[0] >= start]

    @property
    def last(self) -> float | None:
        """The newest value."""
        return self._fine[-1] if self._fine else None


def slope(points: list[Point]) -> float:
    """Return the least-squares change per second, or 0 for fewer than two points."""
    if len(points) < 2:
        return 0.0
    mean_t, mean_v = (sum(column) / len(points) for column in zip(*points, strict=True))
    return float(sum((t - mean_t) * (v - mean_v) for t, v in points) / sum((t - mean_t) ** 2 for t, _ in points))
