apiVersion: v2
name: pg-replica
description: PostgreSQL with automatic failover, without an operator or access to the Kubernetes API.
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.27.0-0"
