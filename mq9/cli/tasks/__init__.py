"""`mq9 task`, and `mq9 work`, which runs a function as an agent."""
