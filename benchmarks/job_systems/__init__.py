"""The comparison of ``peers.py`` with Python's job systems on Redis."""
