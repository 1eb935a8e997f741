/** The recorded `fetch` and its tools, in a simulation with a crash after each step. */

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { AnswerBy, currentTask, RetryLater, simulate, TaskFailed } from "mq9";
import { recorded, tool } from "mq9/recorded";
import { runOutside } from "../dist/cjs/context.js"; // Node.js loads this form of the package
import { ReplyReader } from "../dist/esm/recorded/replies.js";

const ADDRESS = "http://127.0.0.1/v1/chat/completions"; // nothing connects to it
const SECRET = "sk-a-long-secret";
const answering = (answer) => ({ answers: { pay: answer } });
const crashing = (answer) => ({ crashAfterEachStep: true, ...answering(answer) });
const events = (...items) => items.map((each) => `data: ${JSON.stringify(each)}\r\n\r\n`).join("");
const streamOf = (text) => new Response(text, { headers: { "content-type": "text/event-stream" } });

/** A provider whose replies differ each time. `failures` come first. `ask` is like an SDK without retries. */
function provider({ failures = [], budget } = {}) {
  const requests = [];
  const fetch = recorded(
    async (_, { body }) => {
      requests.push(body);
      const failure = failures.shift();
      if (failure instanceof Error) throw failure;
      if (failure instanceof Response) return failure;
      if (failure) return Response.json({ error: `wrong key ${SECRET}` }, { status: failure });
      const text = `${JSON.parse(body).prompt.split(" at ")[0]} ${randomUUID()}`;
      return Response.json({ text, usage: { prompt_tokens: 100, completion_tokens: 7 } });
    },
    { budget },
  );
  const send = (prompt, model = "small") => {
    const headers = { authorization: `Bearer ${SECRET}` };
    return fetch(ADDRESS, { method: "POST", headers, body: JSON.stringify({ model, prompt }) });
  };
  const ask = async (...request) => {
    const response = await send(...request);
    if (response.ok) return (await response.json()).text;
    throw Object.assign(new Error(await response.text()), { status: response.status });
  };
  return { requests, send, ask };
}

const withClock = (prompt) => `${prompt} at ${performance.now()}`;
const replay = (task) => task.sleep("replay", 60_000);
const effects = [];
const act = (input) => effects.push(input);
const [book, pay] = [tool("book", act), tool("pay", act, { approve: true })];

// In a process without a worker, all is as usual.
await pay({ text: await provider().ask("plan") });
assert.equal(effects.splice(0).length, 1);

// Nothing is repeated, also with a clock in the prompt. Equal calls keep their order.
for (const vary of [String, withClock]) {
  const { requests, ask } = provider();
  const agent = async () => {
    const texts = [await ask(vary("plan")), await ask(vary("plan"))];
    await Promise.all([book({ text: texts[0] }), book({ text: texts[0] })]);
    await pay({ text: texts[1] });
    return [...texts, await ask(vary("report"))];
  };
  const { result, questions, warnings } = await simulate(agent, "go", crashing(true));
  const [first, second] = result.map((text) => ({ text }));
  assert.deepEqual([requests.length, effects.splice(0)], [3, [first, first, second]]);
  assert.deepEqual(questions, [{ approve: "pay", arguments: second }]);
  assert.equal(warnings.length, Number(vary === withClock));
}

// Parallel requests never get each other's responses. If they differ, the task pauses, unless each has a branch.
const parallel = (inBranch, vary) => {
  const { ask } = provider();
  let runs = 0;
  return async (_, task) => {
    const items = runs++ % 2 ? ["b", "a"] : ["a", "b"];
    const work = async (item) => book({ item, text: await ask(vary(item)) });
    await Promise.all(
      items.map((item) => (inBranch ? task.branch(item, () => work(item)) : work(item))),
    );
    await replay(task);
  };
};
for (const agent of [parallel(false, String), parallel(true, withClock)]) {
  await simulate(agent, "go");
  assert.deepEqual(
    effects
      .splice(0)
      .map(({ item, text }) => item + text[0])
      .sort(),
    ["aa", "bb"],
  );
}
await assert.rejects(simulate(parallel(false, withClock), "go"), /paused: .*tool book/);
assert.equal(effects.splice(0).length, 2);

// A yes applies only to its arguments, and is not dropped. A no is a text for the model.
let amount = 0;
await assert.rejects(
  simulate(() => pay({ amount: ++amount }), "go", crashing(true)),
  /paused: .*approve pay/,
);
const dropsPayment = async () => {
  await provider().ask("plan");
  if (!amount++) await pay({ amount: 5 });
};
amount = 0;
await assert.rejects(simulate(dropsPayment, "go", answering(true)), /paused: .*approve pay/);
assert.match((await simulate(() => pay({}), "go", crashing(false))).result, /refused/);
const restricted = () => tool("pay", act, { approvers: ["ana"] })({});
await assert.rejects(simulate(restricted, "go", crashing(new AnswerBy("eve"))), /no approver/);
assert.match((await simulate(() => pay(7, 500), "go")).reason, /in one object/);
assert.throws(() => tool("pay", act, { approval: true }), /only the options/);
assert.deepEqual(effects, []);

// The worker gets what a framework has swallowed, and nothing further begins.
const swallowing = (call) => async (_, task) => {
  await call().catch(() => {});
  await book({}).catch(() => {});
  return task.step("send", act).catch(() => "fine");
};
const limited = provider({ budget: { modelCalls: 1 } });
const swallowed = [
  [() => limited.ask("one").then(limited.ask), /budget of 1 model calls/],
  [tool("give up", () => Promise.reject(new TaskFailed("no room"))), /no room/],
  [() => currentTask().step("outer", () => pay({}).catch(() => {})), /cannot be inside a step/],
];
for (const [call, reason] of swallowed)
  assert.match((await simulate(swallowing(call), "go")).reason, reason);
assert.deepEqual(effects, []);

// A refusal and the exception of a tool are recorded, without credentials. Uncaught, they end the task.
const refusing = provider({ failures: [400] });
const refused = await simulate(() => refusing.ask("long"), "go", crashing());
assert.deepEqual([refused.state, refusing.requests.length], ["failed", 1]);
assert.match(refused.reason, /wrong key \(hidden\)/);
assert.doesNotMatch(JSON.stringify(refused.steps), /sk-|long"/);
const broken = tool("broken", () => Promise.reject(new RangeError(`try ${act({})}`)));
const catching = async (_, task) => {
  const failure = await broken().catch((error) => error);
  await replay(task);
  assert.ok(failure instanceof RangeError);
  return broken();
};
assert.match((await simulate(catching, "go")).reason, /try 2/);
effects.length = 0;

// Other errors count only if the program has gone on without a reply.
const incomplete = () => streamOf(events({ choices: [{ delta: { content: "Hel" } }] }));
for (const failure of [() => 429, () => new TypeError("fetch failed"), incomplete]) {
  const { requests, ask } = provider({ failures: [failure()] });
  const withBackup = async (_, task) => {
    const text = await ask(withClock("first")).catch(() => ask("backup", "large"));
    await replay(task);
    return text;
  };
  const { result, output } = await simulate(withBackup, "go");
  assert.deepEqual([result.split(" ")[0], requests.length, output], ["backup", 2, []]);

  const retried = provider({ failures: [failure()] });
  const logAndWait = (_, task) =>
    retried.ask("first").catch(async (error) => {
      await task.step("log", () => {});
      throw new RetryLater(1000, error);
    });
  assert.match((await simulate(logAndWait, "go")).result, /^first/);
}

// An agent inside a tool is recorded under it. Inside a step of the program, nothing is.
const inner = provider();
const subagent = async () => book({ text: await inner.ask(withClock("inner")) });
let tries = 0;
const delegate = tool("delegate", async () => {
  await subagent();
  if (!tries++) throw new RetryLater(1000, "interrupted");
});
const nested = await simulate(async (_, task) => {
  await delegate();
  await task.step("own", subagent);
  await replay(task);
}, "go");
assert.deepEqual(
  nested.steps.map(({ name }) => name),
  ["model", "tool book", "tool delegate", "own"],
);
assert.deepEqual([inner.requests.length, effects.splice(0).length], [2, 2]);

// A call that has lost its task finds it again, or says so.
const warned = [];
const { warn } = console;
console.warn = (text) => warned.push(text);
const lost = await simulate(async () => {
  const local = tool("local", act);
  await runOutside(() => Promise.all([local({}), book({})]));
  await assert.rejects(
    runOutside(() => pay({})),
    /needs an approval/,
  );
}, "go");
console.warn = warn;
assert.deepEqual(
  [lost.steps.map(({ name }) => name), effects.splice(0).length],
  [["tool local"], 2],
);
assert.deepEqual(
  warned.map((text) => /the tool (\w+) is not recorded/.exec(text)[1]),
  ["book", "pay"],
);

// Bytes and uploads are replayed, and a stream is live output.
let uploads = 0;
const upload = recorded(async () => new Response(new Uint8Array([255, ++uploads])));
const finished = events({ choices: [{ delta: { content: "Hi" }, finish_reason: "stop" }] });
const streaming = provider({ failures: [streamOf(finished)] });
const mixed = await simulate(async (_, task) => {
  const body = new FormData();
  body.set("file", new Blob([new Uint8Array([200])]));
  const bytes = await (await upload(new Request(ADDRESS, { method: "POST", body }))).arrayBuffer();
  const text = await (await streaming.send("stream")).text();
  await replay(task);
  return [...new Uint8Array(bytes), text];
}, "go");
assert.deepEqual([mixed.result, mixed.warnings], [[255, 1, finished], []]);

// Each format has its text, its counts and its end, wherever the network cuts it.
const FORMATS = [
  [
    { model: "m", choices: [{ delta: { content: "Hé" } }] },
    { choices: [{ finish_reason: "stop" }], usage: { prompt_tokens: 9, completion_tokens: 2 } },
  ],
  [
    { type: "response.output_text.delta", delta: "Hé" },
    {
      type: "response.completed",
      response: { model: "m", usage: { input_tokens: 9, output_tokens: 2 } },
    },
  ],
  [
    {
      type: "message_start",
      message: {
        model: "m",
        usage: { input_tokens: 4, cache_read_input_tokens: 5, output_tokens: 1 },
      },
    },
    { type: "content_block_delta", delta: { type: "text_delta", text: "Hé" } },
    { type: "message_delta", usage: { output_tokens: 2 } },
    { type: "message_stop" },
  ],
  [
    { modelVersion: "m", candidates: [{ content: { parts: [{ text: "Hé" }] } }] },
    {
      candidates: [{ finishReason: "STOP" }],
      usageMetadata: { promptTokenCount: 9, candidatesTokenCount: 2 },
    },
  ],
];
function read(items) {
  const texts = [];
  const reader = new ReplyReader((_, text) => texts.push(text));
  for (const byte of Buffer.from(events(...items))) reader.onChunk(Uint8Array.of(byte));
  reader.onChunk();
  return [reader.isComplete, texts, reader.bill];
}
for (const items of FORMATS) {
  assert.deepEqual(read(items), [true, ["Hé"], { model: "m", inputTokens: 9, outputTokens: 2 }]);
  assert.equal(read(items.slice(0, -1))[0], false);
}

// A request after a new tool call does not get the response of a parallel agent at its place.
{
  const { ask } = provider();
  let runs = 0;
  const work = async (_, task) => {
    await ask("first");
    if (!runs++) await ask("parallel").then(() => replay(task));
    await book("room");
    return ask("second");
  };
  assert.match((await simulate(work, "go")).result, /^second/);
}
