"""Other names of the stores in broker_node/storage, which programs pass to `mq9.testing`."""
