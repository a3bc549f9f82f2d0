apiVersion: v2
name: corgi
description: Corgi, a replicated message broker
type: application
version: 0.12.0
appVersion: "0.12.0"
kubeVersion: ">=1.28.0-0"  # for StatefulSet start ordinals and the pod index label
