"""A partition's index and producers, and the commands that rewrite, move or delete its batches."""
