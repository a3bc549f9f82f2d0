"""The limits of node administration requests."""

VALID_MS_MAX = 30 * 86_400_000
HOST_MAX = 300
LISTENERS_MAX = 20
