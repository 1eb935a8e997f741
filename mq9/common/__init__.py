"""What the broker, the meta service, the client and the command line share."""
