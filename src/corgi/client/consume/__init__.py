"""Consuming: subscriptions, replay, consumer groups, message sources, the handler runner, retries and dead letters."""
