"""Topics: their names, settings and partitioners, and the topics that belong to another."""
