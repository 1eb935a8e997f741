"""JetStream: streams, consumers, key-value buckets and object stores on the storage of the mailboxes."""
