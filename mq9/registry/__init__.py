"""`python -m mq9.registry.hub`. The registry itself is in broker_node/registry."""
