// Two agents in one process, each with a client of its own (see ../agents.py).
import assert from "node:assert/strict";
import { createInterface } from "node:readline";
import { connect } from "mq9";

const TOGETHER = 50;

/** Start the consumers. The result gets the number of its loop, and that of the message. */
function startExchange(sender, receiver, name) {
  const onArrived = []; // by loop

  async function consume(loop) {
    for await (const message of receiver.consume(`${name}.${loop}`, { groupName: "agents" }))
      onArrived[loop](message.text);
  }

  for (let loop = 0; loop < TOGETHER; loop++) void consume(loop);
  return async (loop, number) => {
    const arrived = new Promise((resolve) => {
      onArrived[loop] = resolve;
    });
    await sender.send(`${name}.${loop}`, String(number));
    assert.equal(Number(await arrived), number);
  };
}

/** Start the worker. The result gets the number of its loop, and that of the task. */
function startTask(caller, worker, name) {
  worker.work(`${name}.0`, async (text) => 2 * Number(text), { concurrency: TOGETHER });
  return async (_, number) => {
    const task = await caller.submit(`${name}.0`, String(number));
    assert.equal(await task.result(), 2 * number);
  };
}

const [url, work, name, count] = process.argv.slice(2);
const [first, second] = [await connect(url), await connect(url)];
const step = (work === "exchange" ? startExchange : startTask)(first, second, name);

async function repeat(loop) {
  for (let number = loop; number < Number(count); number += TOGETHER) await step(loop, number);
}

for await (const _ of createInterface({ input: process.stdin })) {
  await Promise.all(Array.from({ length: TOGETHER }, (_, loop) => repeat(loop)));
  console.log("done");
}
await Promise.all([first.close(), second.close()]);
