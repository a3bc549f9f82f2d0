"""The HTTP gateway: an HTTP API and a web console on top of the SDK.

The gateway has no rights of its own. Every call to the cluster uses the credentials of the HTTP caller, so the nodes
remain the only place where permissions are checked.
"""
