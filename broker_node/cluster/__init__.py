"""A broker that is a member of a cluster: docs/design/replication.md."""
