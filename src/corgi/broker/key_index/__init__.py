"""The key index: finds the messages of a key in a queue topic, at a cost that does not depend on other keys."""
