"""Objects that exist once for each broker, and that all its partitions use. host.py lists them."""
