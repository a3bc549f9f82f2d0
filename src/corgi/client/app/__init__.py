"""Jobs as typed functions: ``corgi.App``, a thin layer over typed topics, ``submit`` and ``run`` (ADR 92)."""
