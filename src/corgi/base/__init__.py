"""Definitions shared by all layers: ids, errors, limits, byte formats and ports. Imports no other Corgi package."""
