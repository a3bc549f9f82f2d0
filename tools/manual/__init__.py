"""The manual's generated references, and the build of its site."""
