"""The steps of the quick start of Quix Streams: produce, transform into another topic, and read."""

import sys

from quixstreams import Application  # type: ignore[import-not-found]  # Only the weekly test installs it.

app = Application(
    broker_address=sys.argv[1], consumer_group="word-count", auto_offset_reset="earliest"
)
lines, words = app.topic("chat-lines"), app.topic("chat_words")
with app.get_producer() as producer:
    message = lines.serialize(key="anna", value={"text": "two apples"})
    producer.produce(topic=lines.name, key=message.key, value=message.value)

app.dataframe(lines).apply(lambda line: line["text"].split(), expand=True).to_topic(words)
app.dataframe(words).update(lambda word: sys.stdout.write(f"got {word}\n"))
app.run(count=4, timeout=40)
