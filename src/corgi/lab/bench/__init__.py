"""Benchmarks that measure Corgi from outside, through the public SDK. No lower layer may import this package."""
