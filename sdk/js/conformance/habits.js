/** What only programs in JavaScript do. sdk/conformance/test_habits.py starts the broker, and runs this program. */

import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { EventEmitter, once } from "node:events";
import { createReadStream } from "node:fs";
import { createRequire } from "node:module";
import { createServer } from "node:net";
import { PassThrough, Readable } from "node:stream";
import { inspect } from "node:util";
import { connect, FileResult } from "mq9";
import { webhookFrom } from "../dist/esm/webhooks.js";
import { KEY } from "./key.js";

const { TaskFailed } = createRequire(import.meta.url)("mq9"); // as in a CommonJS file
const DEADLINE = { timeoutMs: 20_000 }; // only a call that hangs reaches it

const client = await connect();
const box = await client.mailboxCreate(undefined, { retryDelayMs: [0] });

// A string is one tag, and not a list of letters.
const tagged = await client.mailboxCreate();
await client.send(tagged, "invoice", { tags: "finance", inheritPriority: true });
const [invoice] = await client.query(tagged, { tags: "finance" });
assert.equal(invoice.headers["mq9-inherit-priority"], "1");
const tag = `js.${Date.now()}`;
await client.agentRegister({ name: tag, tags: [tag], ttl: 600 }, DEADLINE);
assert.equal((await client.agentDiscover(undefined, { tags: tag })).total, 1);

// A question without `await` gets a notice, and the loser of a race gets none.
const refunds = await client.mailboxCreate();
const refunder = client.work(refunds, async (mistake, task) => {
  void task.progress("started"); // needs no `await`
  const approval = task.approve("Refund?");
  const payment = task.step("pay", () => "paid");
  return mistake ? approval && payment : Promise.race([approval, payment]);
});
for (const mistake of [true, false]) {
  const refund = await client.submit(refunds, mistake);
  await refund.result(DEADLINE);
  const notices = (await refund.steps()).filter(({ error }) => /never awaited/.test(error));
  assert.equal(notices.length, Number(mistake));
}
await refunder.stop();

const functions = {
  async canceled(task) {
    while (!task.signal.aborted) {
      task.progress("not awaited"); // after the end of the task, it fails
      await new Promise(setImmediate);
    }
    task.progress("too late");
  },
  endless(task) {
    task.signal.addEventListener("abort", () => task.emit("too late")); // an error in a listener would end the process
    return new Promise(() => {});
  },
  failed() {
    throw new TaskFailed("no such room");
  },
  cut: () => "\u{1F600}".slice(0, 1), // half an emoji
};
assert.throws(() => client.work(box, { tools: {} }), /needs `agentWorker`/);
client.work(box, (name, task) => functions[name](task));

const canceled = await client.submit(box, "canceled");
for await (const event of canceled.events()) if (event.value === "not awaited") break;
await canceled.cancel("enough");
await assert.rejects(canceled.result(DEADLINE), /enough/);
// The only worker continues without a function that ignores its signal.
const endless = await client.submit(box, "endless", { attemptTimeoutMs: 200, maxDeliver: 1 });
await assert.rejects(endless.result(DEADLINE), /longer than 0.2 s/);
await assert.rejects((await client.submit(box, "failed")).result(DEADLINE), {
  name: "TaskFailed",
  text: "no such room",
});
assert.equal(await (await client.submit(box, "cut")).result(DEADLINE), "\ufffd");

// Many requests of a group share one signal, without a warning about its listeners.
process.on("warning", assert.fail);
const patient = { ...DEADLINE, signal: new AbortController().signal };
const group = await client.submitMany(box, Array(12).fill("cut"), patient);
assert.equal((await group.results(patient)).length, 12);
await assert.rejects((await client.submitMany(box, ["cut", "failed"])).results(DEADLINE), {
  name: "TaskFailed",
  index: 1,
});
await assert.rejects(
  (await client.submitMany(box, ["cut"], { delayMs: 3_600_000 })).results({ timeoutMs: 10 }),
  /not all results/,
);
await assert.rejects(client.submitMany(box, "one text"), /must be an array/);

// Programs confuse seconds and milliseconds, and durations and points in time.
const receipt = await client.send(box, "cut", { delayMs: 3_600_000 });
await assert.rejects(
  client.delayedMove(box, receipt, { at: Date.now() / 1000 }),
  /milliseconds since 1970/,
);
await assert.rejects(client.schedule(box, Date.now() + 60_000, "cut"), /a Date for one run/);
await client.delayedCancel(box, receipt);
assert.doesNotMatch(
  inspect(webhookFrom({ url: "https://agent.example/", secret: "whsec_x" })),
  /whsec_x/,
);

// A misspelled option or an undefined filter would delete too much.
await assert.rejects(
  client.taskBulk(box, "delete", { state: "failed", dryrun: true }),
  /`dryrun` is neither/,
);
await assert.rejects(
  client.taskBulk(box, "delete", { state: "failed", msgId: undefined }),
  /`msgId` has no value/,
);

// The limits count bytes, and not characters.
await assert.rejects(
  client.send(box, "", { headers: { large: "\u20ac".repeat(6000) } }),
  /all headers together have 18\d{3} /,
);
await assert.rejects(client.send("\u20ac".repeat(400), ""), /the subject has 12\d\d bytes/);

// Each message wakes a worker. A function that reads its signal only after it was stopped finds it aborted.
const team = await client.mailboxCreate();
const running = [];
const arrivals = new EventEmitter();
const crew = client.work(
  team,
  (_, task) => new Promise(() => arrivals.emit(`task ${running.push(task)}`)),
  { concurrency: 3 },
);
await Promise.all([
  once(arrivals, "task 3"),
  ...["a", "b", "c"].map((text) => client.send(team, text)),
]);
await crew.stop();
assert.ok(running.every(({ signal }) => signal.aborted && signal.reason.code === "UNAVAILABLE"));

const inbox = await client.mailboxCreate();
await assert.rejects(client.receive(inbox, { signal: AbortSignal.timeout(10) }), {
  name: "TimeoutError",
});
await assert.rejects(client.receive(inbox, { timeoutMs: 10 }), { name: "RequestTimeout" });
await client.send(inbox, '{"id": 9007199254740993}');
assert.equal((await client.receive(inbox, DEADLINE)).json().id, 9007199254740993n);

// A job of a timer may have failed, so the next one must not acknowledge its message.
const orders = await client.mailboxCreate();
for (const text of ["a", "b", "c"]) await client.send(orders, text);
const nextOrder = async () => (await client.receive(orders, DEADLINE)).text;
const inJob = () => new Promise((resolve) => setTimeout(() => resolve(nextOrder())));
assert.equal(await nextOrder(), "a");
assert.equal(await inJob(), "b");
await assert.rejects(inJob(), /another job has received message 2/);
assert.deepEqual([await nextOrder(), await nextOrder()], ["b", "c"]);

// The broker cuts a reply by its size with all headers, and the least urgent messages are missing then.
const large = await client.mailboxCreate();
await client.send(large, "first", { priority: "low" });
await Promise.all(
  Array.from({ length: 300 }, () =>
    client.send(large, "", { headers: { large: "x".repeat(15_000) } }),
  ),
);
assert.equal((await client.watch(large).next()).value.text, "first");

// A file can be any stream. One that breaks or stalls sends nothing, and `drain` waits for a running upload.
const files = await client.mailboxCreate();
async function* pieces(failure) {
  for (let count = 0; count < 12; count++) yield "x".repeat(100_000);
  if (failure) throw failure;
}
await assert.rejects(
  client.sendFile(files, Readable.from(pieces(new Error("cut off")))),
  /cut off/,
);
await assert.rejects(
  client.sendFile(files, new PassThrough(), { signal: AbortSignal.timeout(10) }),
  { name: "TimeoutError" },
);
await assert.rejects(client.sendFile(files, { path: "report.pdf" }), /a file is a path/);
await assert.rejects(client.send(files, new PassThrough()), /sendFile/);
const uploading = await connect(undefined, DEADLINE);
await Promise.all([uploading.sendFile(files, ReadableStream.from(pieces())), uploading.drain()]);
assert.deepEqual(
  (await client.query(files)).map(({ size }) => size),
  [1_200_000],
);
client.work(files, () => new FileResult(createReadStream("no-such-file")), { loadInput: false });
await assert.rejects((await client.submit(files, "go")).result(DEADLINE), {
  name: "TaskFailed",
  text: /no-such-file/,
});

// After a question, the function gets its file again. The events do not show the reference.
const asking = await client.mailboxCreate();
client.work(asking, async (text, task) => text.length + (await task.ask("How many more?")));
const asked = await client.submitFile(asking, pieces());
for await (const { state, generation, value } of asked.events()) {
  if (generation === 1) assert.equal(value, null);
  if (state === "input-required") await asked.answer(1);
}
assert.equal(await asked.result(DEADLINE), 1_200_001);

// Calls with a name that nobody awaits keep their order, and `drain` waits for them.
await client.agent("Night Shift");
const hasty = await connect(undefined, DEADLINE);
await Promise.all([...[1, 2, 3].map((number) => hasty.send("Night Shift", number)), hasty.drain()]);
assert.equal((await client.query("Night Shift")).map(({ value }) => value).join(), "1,2,3");

// A function waits for many subtasks without a warning about listeners, and can end before another one.
const family = await client.mailboxCreate();
client.work(family, (input, task) => {
  if (input !== "parent") return input;
  task.call("Night Shift", "nobody works there");
  return Promise.all(Array.from({ length: 12 }, () => task.call(family, "x")));
});
const parent = await client.submit(family, "parent");
assert.deepEqual([(await parent.result(DEADLINE)).length, (await parent.tree()).length], [12, 14]);

// WebCrypto is asynchronous. Calls that nobody awaits keep their order and their bytes, and `drain` waits for them.
const logged = [];
const logger = {
  warn() {},
  error: (...parts) => logged.push(parts.map((part) => part?.stack ?? part).join(" ")),
};
const [sealing, opening] = [
  await connect(undefined, { key: KEY }),
  await connect(undefined, { key: KEY, logger }),
];
const sealed = await client.mailboxCreate();
const buffer = new Uint8Array(200_000);
const sizes = [200_000, 1, 100_000, 2, 3];
const sending = sizes.map((size, index) =>
  sealing.send(sealed, buffer.fill(index).subarray(0, size), { sealFor: "tester" }),
);
await sealing.drain();
await Promise.all(sending);
const stored = (await opening.query(sealed)).map(({ payload }) => [payload.length, payload[0]]);
assert.deepEqual(
  stored,
  Array.from(sizes.entries(), ([index, size]) => [size, index]),
);
const [closed] = await client.query(sealed);
for (const read of [() => closed.value, () => closed.text, () => closed.json()])
  assert.throws(read, { code: "NOT_SEALED" });

// A wrong name of an option must not lead to plain text.
await assert.rejects(opening.send(sealed, "x", { seal_for: "tester" }), /no option `seal_for`/);
await assert.rejects(opening.query(sealed, { sealedOnly: true }), /no option `sealedOnly`/);
assert.throws(
  () => opening.work(sealed, () => 1, { sealed_only: true }),
  /no option `sealed_only`/,
);
await assert.rejects(connect(undefined, { key: KEY.split("mq9key_")[1] }), /line 1 of `key`/);

// The log has the place of an error, but not its text, even if the text looks like a place.
const jobs = await client.mailboxCreate(undefined, { retryDelayMs: [0] });
opening.work(jobs, function translate(text, { message }) {
  if (message.deliveries < 3)
    throw new RangeError(message.deliveries === 1 ? text : `\n    at ${text}`);
});
await (await opening.submit(jobs, "confidential", { sealFor: "tester" })).result(DEADLINE);
assert.match(logged[0], /RangeError.*\n +at .*translate/);
assert.deepEqual([logged.length, logged.join().includes("confidential")], [2, false]);

// `emit` knows the size of a part before it is sealed: the broker accepts the largest part that it accepts.
const talk = await client.mailboxCreate();
opening.work(talk, (_, task) => {
  for (let size = 49_000; ; size--) {
    try {
      task.emit("x".repeat(size));
      return size;
    } catch (failure) {
      assert.equal(failure.code, "PAYLOAD_TOO_LARGE");
    }
  }
});
const parts = [];
for await (const part of (await opening.submit(talk, "go", { sealFor: "tester" })).stream())
  parts.push(part);
assert.equal(parts[0].text.length, parts[1].value);
await Promise.all([opening.drain(), client.drain()]);

// The program closes its client while the client checks whether the server still responds.
const silent = createServer((socket) => {
  let pings = 0;
  socket.write('INFO {"proto":1,"headers":true,"max_payload":1000,"mq9_level":13}\r\n');
  socket.on("error", () => {});
  socket.on("data", (data) => {
    if (data.includes("PING")) pings++ ? silent.emit("checked") : socket.write("PONG\r\n");
  });
}).listen(0, "127.0.0.1");
await once(silent, "listening");
const closing = await connect(`127.0.0.1:${silent.address().port}`, {
  silenceMs: 200,
  connectTimeoutMs: 20_000,
});
const unanswered = assert.rejects(closing.mailboxInfo("box", DEADLINE));
await once(silent, "checked");
await Promise.all([closing.close(), unanswered]);
silent.close();

const typo = 'import { connect } from "mq9"; (await connect()).work("no.such.box", () => 1);';
const { status, stderr } = spawnSync(process.execPath, ["--input-type=module", "-e", typo], {
  encoding: "utf8",
});
assert.equal(status, 1);
assert.match(stderr, /MAILBOX_NOT_FOUND/);
await import("./ended-agents.js");
await import("./frames.js");
await import("./step-results.js");
await import("./simulation.js");
await import("./scripts.js");
await import("./values.js");
await import("./schemas.js");
await import("./quiet-mistakes.js");
await import("./approvals.js");
await import("./delivery-pause.js");
await import("./wrong-options.js");
console.log("done");
