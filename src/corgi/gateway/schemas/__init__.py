"""Decoding of messages in the Confluent wire format for display, with the schemas of a schema registry."""
