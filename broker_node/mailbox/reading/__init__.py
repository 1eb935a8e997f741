"""How consumer groups get messages: the fetcher, leases, acknowledgements, fair keys."""
