"""The files of LMDB, which brokers and meta nodes have, and the names of the stores for `mq9.testing`."""
