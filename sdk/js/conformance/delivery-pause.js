/** A worker that is running when its mailbox is paused. habits.js runs this. */

import assert from "node:assert/strict";
import { setTimeout } from "node:timers/promises";
import { connect } from "mq9";

const client = await connect();
client.lingerMs = 50;
for (const kind of ["sleep", "signal"]) {
  const box = await client.mailboxCreate();
  const rounds = [];
  const task = await client.submit(box, "go");
  for (const number of [0, 1, 2]) await task.signal("next", number);
  client.work(box, async (_, run) => {
    for (const number of [0, 1, 2]) {
      await run.step("pay", async () => {
        rounds.push(number);
        if (number === 1) await client.command("MAILBOX.PAUSE", [box], {});
      });
      if (kind === "sleep") await run.sleep("rest", 10);
      else assert.equal(await run.waitFor("next"), number);
    }
  });
  while (rounds.length < 3 && (await task.status()).waitingCode !== "delivery_paused")
    await setTimeout(50);
  assert.deepEqual(rounds, [0, 1]);
  await client.command("MAILBOX.RESUME", [box], {});
  await task.result();
  assert.deepEqual(rounds, [0, 1, 2]);
}

// Prefetched tasks go back.
const box = await client.mailboxCreate();
const tasks = await Promise.all(Array.from({ length: 80 }, (_, at) => client.submit(box, at)));
let started = 0;
const pauseOnce = async () => {
  if (++started === 60) await client.command("MAILBOX.PAUSE", [box], {});
};
client.work(box, pauseOnce, { concurrency: 1 });
const isAtRest = (status) =>
  status.state === "completed" || status.waitingCode === "delivery_paused";
for (const task of tasks) while (!isAtRest(await task.status())) await setTimeout(50);
assert.equal(started, 60);
await client.command("MAILBOX.RESUME", [box], {});
await Promise.all(tasks.map((each) => each.result()));
assert.equal(started, 80);
await client.drain();
