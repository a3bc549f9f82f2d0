"""The checks that run at every step. They see every disk, message and replica, and trust no node.

They compute the chosen value of each slot from the durable votes, and compare it with the replicas' state, the
acceptors' replies and the responses to clients. The first violation ends the run. ``docs/internals/simulation.md``
lists the checks by name.
"""
