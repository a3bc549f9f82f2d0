"""What nodes share: addresses, commands, replica sets, gossip and health."""
