"""Which members of a large cluster live, found out by gossip, without I/O.

SWIM (Das, Gupta, Motivala 2002) with what pays of Lifeguard (Dadgar, Phillips, Currey 2018). Everything told here is a
hint: nothing that consistency needs may depend on it, and no takeover begins because of it.
"""
