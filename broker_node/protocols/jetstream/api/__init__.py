"""The requests of JetStream: their routes, grants and handlers."""
