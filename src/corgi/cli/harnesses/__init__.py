"""The commands that run the harnesses of ``corgi.lab``."""
