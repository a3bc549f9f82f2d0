"""Message traces in the SDK: searches, failure reports and W3C trace context propagation."""
