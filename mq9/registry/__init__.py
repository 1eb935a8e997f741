"""Other names of two modules that programs use. The registry itself is in broker_node/registry."""
