"""What a replay learns from the objects of the program: the fields of its classes, its joins and its timeouts."""
