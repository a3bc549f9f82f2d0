"""The checks that a typed value arrives equal or is refused, and what travels beside it to that end (ADR 98)."""
