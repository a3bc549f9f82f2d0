"""Message traces: searches, the history index, and trace assembly."""
