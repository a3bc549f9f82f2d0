"""Integrations with other packages. Each needs its package, which the extra of the same name installs."""
