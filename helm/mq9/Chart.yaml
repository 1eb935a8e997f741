apiVersion: v2
name: mq9
description: A message broker for AI agents, with durable mailboxes and an agent registry, for any NATS client.
type: application
version: 0.11.0
appVersion: "0.11.0"
kubeVersion: ">=1.25.0-0"
keywords: [agents, mailbox, messaging, nats, queue]
