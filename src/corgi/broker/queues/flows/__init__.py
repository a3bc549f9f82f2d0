"""Flows, on the leader of their partition: their journals, their children's notices, wake-ups and deletion (ADR 93)."""
