"""Flows of three steps on Corgi and on DBOS, for ``peers.py --peers dbos``."""
