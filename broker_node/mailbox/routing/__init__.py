"""What a partition knows about requests for a capability: the recorded choices, and the load of its mailboxes."""
