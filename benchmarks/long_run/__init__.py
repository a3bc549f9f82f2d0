"""The parts of ``benchmarks/memory_growth.py``: its traffic, and nodes that can count their objects."""
