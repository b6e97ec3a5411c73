apiVersion: v2
name: quorate
description: A sharded key-value store, replicated with Raft
type: application
version: 0.5.0
appVersion: "0.5.0"
# The image has no shell, so the preStop hook needs the built-in sleep action.
kubeVersion: ">=1.30.0-0"
keywords: [database, key-value, raft, etcd]
