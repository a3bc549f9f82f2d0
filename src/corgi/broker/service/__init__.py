"""The ServiceHost port, the Service base class, and helpers shared by services."""
