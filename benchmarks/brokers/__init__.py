"""Support code for ``benchmarks/peers.py``, which compares Corgi with other brokers on one machine.

``servers`` starts each broker's cluster, and ``clients`` drives it. ``worker`` runs one measurement, ``turns`` orders
them, ``warm_up`` decides when they count, ``results`` keeps them, ``comparison`` and ``report`` format them, and
``packages`` installs dependencies.
"""
