"""The commands that describe Corgi itself."""
