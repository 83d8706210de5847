apiVersion: v2
name: node-bin
description: An etcd v3 cluster that manages its own membership, without scripts, hooks or an operator
type: application
version: 0.2.0
appVersion: 0.2.0
kubeVersion: ">=1.25.0-0"
keywords: [etcd, key-value, raft]
annotations:
  licenses: Apache-2.0
