"""A Paxos group on this node, and which groups the node hosts."""
