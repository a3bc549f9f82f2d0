"""``corgi mirror``: copying topics from Kafka or another Corgi cluster with their offsets, and promoting the copies."""
