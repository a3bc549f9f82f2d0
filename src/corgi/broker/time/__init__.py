"""The cluster's date, and the elapsed time of each Paxos group."""
