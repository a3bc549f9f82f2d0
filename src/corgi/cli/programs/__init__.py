"""The commands that keep running: a node, a development cluster, a gateway and a worker."""
