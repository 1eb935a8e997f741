"""mq9 for agent frameworks. Each integration is an optional extra: see docs/start/install.md."""
