"""`mq9 agent`, and the gateways `mq9 mcp`, `mq9 inbox` and `mq9 a2a`."""
