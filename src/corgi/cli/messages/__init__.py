"""The commands that manage topics, and publish and read their messages."""
