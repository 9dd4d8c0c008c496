apiVersion: v2
name: raftq
description: A task queue that is replicated with Raft
type: application
version: 0.4.0
appVersion: "0.4.0"
kubeVersion: ">=1.27.0-0"
