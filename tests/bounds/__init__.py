"""Internal bounds must not change a result: the property test of all readers, and its runner."""
