"""Consumers of streams: what they deliver, and to whom (docs/design/jetstream.md#consumers).

A stored message takes this path:

1. changes.py adds its sequence to the *backlog* of each consumer whose filter includes it.
   backlog.py finds the messages that were stored before the consumer was created or loaded.
2. consumer.py takes the next sequence, and offers the message to its *sender*: pull.py or push.py.
3. outlet.py delivers it to the subscriptions, on whichever broker they are.
4. unacked.py tracks it until a client acknowledges it, and consumer_store.py stores that state.
5. cleaner.py removes the message, if the retention of the stream asks for that.

consumers.py connects these parts for one stream. Long work is a generator (`Work`), which
scheduling.py runs interleaved with other work.
"""
