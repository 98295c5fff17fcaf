apiVersion: v2
name: tq
description: Brokers and workers for tq, a Python task queue with durable execution
type: application
version: 0.16.0
appVersion: 0.16.0
kubeVersion: ">=1.29.0-0"
