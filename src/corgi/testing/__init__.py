"""Test support for applications: an in-process broker and a pytest fixture."""
