"""The replicated state machine. It applies a Paxos group's chosen values and reads nothing else."""
