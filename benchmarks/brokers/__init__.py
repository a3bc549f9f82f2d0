"""Support code for ``benchmarks/peers.py``, which compares Corgi with other brokers on one machine.

``servers`` starts each broker's cluster, and ``clients`` drives it. ``worker`` runs one measurement, ``turns`` orders
them, ``report`` formats the results, and ``packages`` installs dependencies.
"""
