"""What clients share with access control: tenants, public keys, and the key of a local operator.

broker_node/access/rules/ decides who a client is, and what it may do.
"""
