"""How a node with a lost, old or lagging disk catches up, and when it may vote again."""
