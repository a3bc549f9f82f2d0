"""What the Helm chart runs: a node in a pod of a StatefulSet, and the steps of a change of its size (ADR 39)."""
