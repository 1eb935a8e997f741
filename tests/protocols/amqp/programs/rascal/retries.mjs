// A subscriber of rascal forwards a message twice to a queue that delays it, and then makes it a dead letter.
import rascal from "rascal";

const topology = (url) => ({
  vhosts: {
    "/": {
      connection: { url },
      exchanges: ["rascal.service", "rascal.delay", "rascal.retry", "rascal.dead"],
      queues: {
        "rascal.orders": { options: { arguments: { "x-dead-letter-exchange": "rascal.dead" } } },
        "rascal.later": {
          options: {
            arguments: { "x-message-ttl": 100, "x-dead-letter-exchange": "rascal.retry" },
          },
        },
        "rascal.letters": {},
      },
      bindings: [
        "rascal.service[order.*] -> rascal.orders",
        "rascal.delay[later] -> rascal.later",
        "rascal.retry[rascal.orders.#] -> rascal.orders",
        "rascal.dead[#] -> rascal.letters",
      ],
      publications: {
        order: { exchange: "rascal.service", routingKey: "order.new" },
        later: { exchange: "rascal.delay", options: { CC: ["later"] } },
      },
      subscriptions: { orders: { queue: "rascal.orders" }, letters: { queue: "rascal.letters" } },
    },
  },
});
const connect = (url) => rascal.BrokerAsPromised.create(rascal.withDefaultConfig(topology(url)));
const [sender, worker] = [await connect(process.argv[2]), await connect(process.argv[3])];

(await worker.subscribe("orders")).on("message", (message, content, settle) => {
  console.log("attempt", content, message.fields.routingKey);
  settle(new Error("later"), [
    { strategy: "forward", publication: "later", attempts: 2, xDeathFix: true },
    { strategy: "nack" },
  ]);
});
(await sender.subscribe("letters")).on("message", (message, content) => {
  console.log("dead", content, message.properties.headers["x-death"][0].reason);
  process.exit(0);
});
await sender.publish("order", "melon");
