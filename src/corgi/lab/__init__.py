"""The harnesses that test and measure Corgi. Only their commands import them."""
