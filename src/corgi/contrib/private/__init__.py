"""The adapters' uses of private attributes, in one module for each adapted library.

Any release of a library may remove such an attribute. Each adapter therefore checks for them when it starts, instead of
failing in the middle of a task. No other module of ``corgi.contrib`` may use or override one.
"""
