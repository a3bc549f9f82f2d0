"""Integrations with other packages. Each is an optional extra: ``pip install corgi-mq[sqlalchemy]``."""
