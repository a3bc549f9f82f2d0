"""Transactions that span partitions and Paxos groups, and prepared messages."""
