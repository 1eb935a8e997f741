// Prints the headers that nats.js reads. test_headers.py describes the arguments.

import { connect, createInbox } from "@nats-io/transport-node";

const [url, ...words] = process.argv.slice(2);
const connection = await connect({ servers: url });
while (words.length > 0) {
  const [subject, body, count] = words.splice(0, 3);
  const source = body ? createInbox() : subject;
  const subscription = connection.subscribe(source, { max: Number(count) });
  if (body) connection.publish(subject, body, { reply: source });
  for await (const message of subscription) {
    for (const [name, [value]] of message.headers) {
      console.log([message.string(), name, value].join("\t"));
    }
  }
}
await connection.close();
