"""The methods of the synchronous API that only call their asynchronous twin. ``tools/forwarders.py`` writes them."""
