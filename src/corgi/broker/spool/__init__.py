"""Messages that a node takes without a majority, and stores in their partitions when there is one again."""
