"""Tasks with steps on mq9, beside Restate, DBOS and Temporal. measure.py has the method."""
