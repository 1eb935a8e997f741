// mqtt.js as a device. Prints what it receives, one line for each message.
//
//     node device.mjs URL VERSION PREFIX [CA CERTIFICATE KEY]
//
// VERSION is 4 for MQTT 3.1.1, or 5. The mailbox PREFIX must exist.
import { on } from "node:events";
import { readFileSync } from "node:fs";
import mqtt from "mqtt";

const [url, version, prefix, ...files] = process.argv.slice(2);
const [ca, cert, key] = files.map((file) => readFileSync(file));

/** A client, and a function that prints its next messages. */
async function connect(name, options = {}) {
  const common = { protocolVersion: Number(version), reconnectPeriod: 0, ca, cert, key };
  const client = mqtt.connect(url, { ...common, clientId: `${prefix}-${name}`, ...options });
  const messages = on(client, "message");
  await new Promise((resolve, reject) => {
    client.once("connect", resolve).once("error", reject);
    client.once("close", () => reject(new Error("the broker has closed the connection")));
  });
  async function print(count) {
    for (let done = 0; done < count; done++) {
      const [topic, payload, { qos, retain }] = (await messages.next()).value;
      const text = payload.length > 100 ? `${payload.length} bytes` : payload;
      console.log(
        `${topic.replace(prefix, "PREFIX")} ${text} qos=${qos}${retain ? " retained" : ""}`,
      );
    }
  }
  return [client, print];
}

const [app, print] = await connect("app");
await app.publishAsync(`${prefix}/live/state`, "on", { qos: 1, retain: true });
await app.subscribeAsync(`${prefix}/live/#`, { qos: 2 });
await print(1);
for (const qos of [0, 1, 2]) {
  await app.publishAsync(`${prefix}/live/${qos}`, "grüß", { qos });
  await print(1);
}
await app.publishAsync(`${prefix}/live/large`, Buffer.alloc(300_000), { qos: 1 });
await print(1);

const persistent = { clean: false, properties: { sessionExpiryInterval: 3600 } };
const [device] = await connect("device", {
  ...persistent,
  will: { topic: `${prefix}/live/will`, payload: "gone", qos: 1 },
});
await device.subscribeAsync([`${prefix}/queued`, `$mq9/${prefix}/#`], { qos: 1 });
device.stream.destroy();
await print(1);

await app.publishAsync(`${prefix}/queued`, "while offline", { qos: 1 });
await app.publishAsync(`$mq9/${prefix}/critical`, "stop", { qos: 1 });
const [returned, printQueued] = await connect("device", persistent);
await printQueued(2);
await Promise.all([app.endAsync(), returned.endAsync()]);
