"""The parts of the NATS protocol that brokers and clients share, without IO.

    frames     one class per client frame        encoder    server frames -> bytes
    replies    the side of a client              subjects   which subjects are valid

The parser of the broker is broker_node/clients/parser.py. Subjects, headers and payloads are bytes.
"""
