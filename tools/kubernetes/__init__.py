"""A real Kubernetes on one computer, without a container engine, for the tests of the Helm chart."""
