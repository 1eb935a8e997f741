"""`mq9 cluster` and `mq9 peers`, and the processes of a cluster on this machine."""
