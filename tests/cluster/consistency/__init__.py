"""Records what clients see during faults, and checks it against the table of the manual."""
