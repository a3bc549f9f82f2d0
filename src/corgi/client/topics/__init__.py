"""``mq.topics``: topics, their settings and their offsets. Publishers and consumers look them up here too."""
