"""The write path of a Paxos group: batching, proposing, forwarding and applying commands."""
