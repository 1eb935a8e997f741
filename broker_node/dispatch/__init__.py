"""The `Broker`, which takes each command to its partition, and its interfaces for the cluster and for extensions."""
