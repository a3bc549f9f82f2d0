"""The wiring of a node, and the routing of events, requests and peer messages to its parts."""
