"""Gossip-based failure detection for large clusters, without I/O.

This is SWIM (Das, Gupta, Motivala 2002) with parts of Lifeguard (Dadgar, Phillips, Currey 2018). Its results are only
hints: consistency never depends on them, and they never trigger a takeover.
"""
