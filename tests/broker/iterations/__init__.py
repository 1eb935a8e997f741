"""No iteration of the event loop takes long, whatever the broker does."""
