"""The node's part in a backup: taking a consistent cut of all Paxos groups, and serving its contents (ADR 23)."""
