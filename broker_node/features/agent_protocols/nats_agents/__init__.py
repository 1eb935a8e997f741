"""The agent protocol for NATS, version 0.3, in both directions: docs/connect/other-agents.md."""
