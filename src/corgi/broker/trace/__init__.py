"""Message traces: searches, the history index, and the assembly of what happened to a message."""
