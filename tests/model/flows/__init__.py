"""The model of flows: random trees of steps, calls, sleeps and waits."""
