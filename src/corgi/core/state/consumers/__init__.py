"""Consumer groups: their members, cursors and resets."""
