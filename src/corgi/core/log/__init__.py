"""The write-ahead log shared by all Paxos groups: formats, write planning and recovery. Does no I/O."""
