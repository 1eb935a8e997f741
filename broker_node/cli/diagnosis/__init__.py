"""`mq9 top`, `check`, `console`, `bench`, `errors` and `version`."""
