"""Multi-Paxos for one group, without I/O: acceptor, proposer, learner, and the replica that combines them."""
