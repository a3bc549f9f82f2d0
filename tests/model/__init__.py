"""Models of the manual, which random programs compare with the SDK and the nodes (docs/internals/model.md)."""
