apiVersion: v2
name: stormy-haystack
description: A durable, replicated, linearizable key-value store with a Redis port
type: application
version: 0.8.0
appVersion: 0.8.0
kubeVersion: ">=1.27.0-0"
