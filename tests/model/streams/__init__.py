"""The model of a plain topic with consumer groups."""
