"""Flows on Corgi and its peers, for ``peers.py --peers dbos`` and ``peers.py --peers restate``."""
