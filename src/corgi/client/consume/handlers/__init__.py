"""Running handlers: the runner, its threads, exactly-once results and databases."""
