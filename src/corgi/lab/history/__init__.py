"""Histories of client operations and the checks over them, for a simulated, real or third-party broker."""
