"""The Helm chart on a real Kubernetes. Only `make kubernetes` collects these scenarios."""
