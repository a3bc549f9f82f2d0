"""The cases of ``benchmarks/wide.py``, a module for each subject. ``bench`` measures their rows."""
