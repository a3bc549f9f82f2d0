"""Waiting for a condition in tests of clusters that grow."""

from __future__ import annotations
