// The usual patterns with amqplib. test_patterns.py describes the arguments and the output.
import { EventEmitter, on, once } from "node:events";
import amqp from "amqplib";

const [senderUrl, receiverUrl, name] = process.argv.slice(2);
const sender = await amqp.connect(senderUrl);
const receiver = await amqp.connect(receiverUrl);
const out = await sender.createChannel();
const order = Buffer.from("order");

// Returns a function that waits for the next message.
async function consume(channel, queue, noAck) {
  const events = new EventEmitter();
  const inbox = on(events, "message");
  await channel.consume(queue, (message) => events.emit("message", message), { noAck });
  return async () => (await inbox.next()).value[0];
}

async function hello() {
  const { queue } = await out.assertQueue(`${name}_hello`, { durable: false });
  out.sendToQueue(queue, Buffer.from("world"));
  const next = await consume(await receiver.createChannel(), queue, true);
  console.log(`hello ${(await next()).content}`);
}

async function work() {
  const { queue } = await out.assertQueue(`${name}_work`);
  for (const body of "123") out.sendToQueue(queue, Buffer.from(body), { persistent: true });
  const [stuck, busy] = [await receiver.createChannel(), await receiver.createChannel()];
  for (const channel of [stuck, busy]) await channel.prefetch(1);
  await (await consume(stuck, queue, false))();
  const next = await consume(busy, queue, false);
  for (const number of [0, 1, 2]) {
    if (number === 2) await stuck.close();
    const job = await next();
    busy.ack(job);
    console.log(`work ${job.content} ${job.fields.redelivered}`);
  }
}

async function route(kind, ...subscribers) {
  const { exchange } = await out.assertExchange(`${name}_${kind}`, kind, { durable: false });
  const channel = await receiver.createChannel();
  const inboxes = [];
  for (const keys of subscribers) {
    const { queue } = await channel.assertQueue("", { exclusive: true });
    for (const key of [...keys, "end"]) await channel.bindQueue(queue, exchange, key);
    inboxes.push(await consume(channel, queue, true));
  }
  for (const key of ["eu", "eu.paid", "us.paid", "us.paid.late", "end"])
    out.publish(exchange, key, order);
  for (const next of inboxes) {
    const seen = [];
    while (seen.at(-1) !== "end") seen.push((await next()).fields.routingKey);
    console.log(kind, ...seen.slice(0, -1));
  }
}

async function rpc(replyTo) {
  const server = await receiver.createChannel();
  const { queue } = await server.assertQueue(`${name}_rpc`, { durable: false });
  await server.consume(queue, (asked) => {
    const { replyTo, correlationId } = asked.properties;
    server.sendToQueue(replyTo, Buffer.from(`${asked.content}`.toUpperCase()), { correlationId });
    server.ack(asked);
  });
  const next = await consume(out, replyTo, true);
  out.sendToQueue(queue, Buffer.from("ping"), { replyTo, correlationId: "7" });
  const reply = await next();
  console.log(`rpc ${reply.properties.correlationId} ${reply.content}`);
  await server.close();
}

async function confirms() {
  const channel = await sender.createConfirmChannel();
  const { queue } = await channel.assertQueue(`${name}_confirms`);
  for (let number = 0; number < 100; number++)
    channel.sendToQueue(queue, order, { persistent: true });
  await channel.waitForConfirms();
  console.log(`confirmed ${(await channel.deleteQueue(queue)).messageCount}`);
  channel.sendToQueue(queue, order, { mandatory: true });
  console.log(`returned ${(await once(channel, "return"))[0].fields.replyCode}`);
}

await hello();
await work();
await route("fanout", [], []);
await route("direct", ["eu"], ["eu", "us.paid"]);
await route("topic", ["*.paid", "eu.#"], ["#.late"]);
await rpc((await out.assertQueue("", { exclusive: true })).queue);
await rpc("amq.rabbitmq.reply-to");
await confirms();
await sender.close();
await receiver.close();
