"""The commands that operate a cluster and its nodes."""
