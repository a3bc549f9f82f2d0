"""The write path of a Paxos group: admitting, proposing, forwarding and applying commands."""
