apiVersion: v2
name: holdfast
description: Replicas, fronts and gateways of a highly available Lightning node. The signers run outside the cluster.
type: application
version: 0.10.0
# The preStop hooks need the action `sleep`.
kubeVersion: ">=1.30.0-0"
