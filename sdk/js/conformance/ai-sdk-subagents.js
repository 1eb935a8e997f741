/** The calls that hooks and tools of the AI SDK make themselves, in a simulation. */

import assert from "node:assert/strict";
import { createOpenAICompatible } from "@ai-sdk/openai-compatible";
import { generateText, ToolLoopAgent, tool } from "ai";
import { AnswerBy, currentTask, Mq9Error, RetryLater, simulate } from "mq9";
import { agentWorker, runAgent } from "mq9/ai-sdk";
import { recorded, tool as recordedTool } from "mq9/recorded";
import { z } from "zod";
import { scriptedModel } from "./scripted-model.js";

const inputSchema = z.object({ order: z.number() });
const ORDER = { order: 7 };
const withClock = (prompt) => `${prompt} at ${performance.now()}`;
const namesOf = ({ steps }) => steps.map(({ name }) => name).join();
const withReplay = (work) => async (prompt, task) => {
  const result = await work(prompt, task);
  await task.sleep("replay", 60_000);
  return result;
};

function agentWith(name, execute, settings) {
  const tools = { [name]: tool({ inputSchema, execute }) };
  return new ToolLoopAgent({ model: scriptedModel([[name, ORDER]]), tools, ...settings });
}

// An interrupted tool repeats no call of its subagent, however that is started.
const starts = [
  async (agent, prompt) => (await agent.generate({ prompt })).text,
  async (agent, prompt) => (await agent.stream({ prompt })).text,
  async (agent, prompt) => (await runAgent(agent, prompt)).output,
];
for (const start of starts) {
  let refunds = 0;
  const execute = () => ({ refund: ++refunds });
  const clerk = agentWith("refund", execute);
  const texts = [];
  const delegate = async () => {
    if (texts.push(await start(clerk, withClock("Refund"))) === 1) throw new RetryLater(1000);
    return texts[1];
  };
  const outcome = await simulate(withReplay(agentWorker(agentWith("delegate", delegate))), "go");
  assert.deepEqual([refunds, clerk.settings.model.calls.length, texts[0]], [1, 2, texts[1]]);
  assert.match(outcome.result, /refund\W+1/);
  assert.match(namesOf(outcome), /model,tool refund,model,tool deferred,tool delegate,model$/);
  assert.equal(clerk.settings.tools.refund.execute, execute);
}

// A tool that polls gets new results after its second RetryLater, with the same idempotency key.
for (const start of starts.slice(0, 2)) {
  const keys = [];
  const reads = [];
  const scout = agentWith("state", () => keys.push(currentTask().stepKey));
  const poll = async () => {
    await start(scout, "Look");
    reads.push(keys.length);
    if (keys.length < 3) throw new RetryLater(1000);
  };
  const outcome = await simulate(withReplay(agentWorker(agentWith("poll", poll))), "go");
  assert.deepEqual([outcome.state, reads, new Set(keys).size], ["completed", [1, 1, 2, 3], 1]);
}

// A hook repeats no call either. A tool that waits runs in each replay, with a notice.
for (const waits of [false, true]) {
  let lookUps = 0;
  const lookUp = () => (waits ? currentTask().ask("City?", { type: "string" }) : ++lookUps);
  const scout = agentWith("lookUp", lookUp);
  const hints = new Set();
  const prepareStep = async ({ stepNumber }) => {
    if (!stepNumber) hints.add((await scout.generate({ prompt: withClock("Look") })).text);
  };
  const work = withReplay(agentWorker(agentWith("note", () => "noted", { prepareStep })));
  const { warnings } = await simulate(work, "go", { answers: { "City?": "Rome" } });
  assert.deepEqual([hints.size, scout.settings.model.calls.length, lookUps], [1, 2, waits ? 0 : 1]);
  assert.equal(/runs again in a replay/.test(warnings.join()), waits);
}

// Such a tool keeps its own steps, and catches no error of the adapter, also below another subagent.
const inHook = (agent) => {
  const prepareStep = async ({ stepNumber }) => {
    if (!stepNumber) await agent.generate({ prompt: "Begin" });
  };
  return agentWorker(agentWith("note", () => "noted", { prepareStep }));
};
for (const isDeep of [false, true]) {
  const writer = scriptedModel();
  const seen = { charges: 0, runs: 0, answers: new Set() };
  const cashier = agentWith("charge", async () => {
    const task = currentTask();
    seen.runs++;
    const { text } = await generateText({ model: writer, prompt: "Write a receipt" });
    const charge = () => task.step("charge", () => ++seen.charges, { input: text });
    await (isDeep ? task.timeout("payment", 5000, charge) : charge());
    seen.answers.add(await task.ask("City?", { type: "string" }).catch(() => "caught"));
  });
  const agent = isDeep ? agentWith("delegate", () => starts[0](cashier, "Charge")) : cashier;
  const { state, runs } = await simulate(withReplay(inHook(agent)), "go", {
    answers: { "City?": "Rome" },
  });
  assert.deepEqual(seen, { charges: 1, runs, answers: new Set(["Rome"]) });
  assert.deepEqual([state, writer.calls.length], ["completed", 1]);
  assert.equal(cashier.settings.model.calls.length, 2);
}

// An error of the client in a subagent's tool is a text for that subagent.
const failing = agentWith("lookUp", () => {
  throw new Mq9Error("MAILBOX_NOT_FOUND", "no such mailbox");
});
const tolerant = agentWorker(agentWith("delegate", () => starts[0](failing, "Look")));
assert.match((await simulate(tolerant, "go")).result, /no such mailbox/);

// A subagent's stream has the preliminary results of a generator.
const counting = agentWith("count", async function* () {
  yield* [1, 2];
});
const outputs = [];
const watch = async () => {
  for await (const part of (await counting.stream({ prompt: "Count" })).fullStream)
    if (part.type === "tool-result") outputs.push(part.output);
};
await simulate(agentWorker(agentWith("watch", watch)), "go");
assert.deepEqual(outputs, [1, 2, 2]);

// Concurrent tasks that share a subagent get their own results.
const shared = agentWith("whoAmI", async () => currentTask().message.text);
const sharing = withReplay(agentWorker(agentWith("delegate", () => starts[0](shared, "Who?"))));
await Promise.all(
  ["anna", "bruno", "clara"].map(async (name) =>
    assert.match((await simulate(sharing, name)).result, new RegExp(name)),
  ),
);

// A streamed agent repeats no call, and each run gets its parts.
{
  let refunds = 0;
  const agent = agentWith("refund", () => ++refunds, { toolApproval: { refund: "user-approval" } });
  const texts = [];
  const work = async (prompt) => {
    const onPart = (part) => part.type === "text-delta" && texts.push(part.text);
    return (await runAgent(agent, prompt, { onPart })).output;
  };
  const outcome = await simulate(withReplay(work), "go", { answers: { refund: true } });
  assert.deepEqual([refunds, agent.settings.model.calls.length], [1, 2]);
  assert.deepEqual(texts, [outcome.result, outcome.result]);
  assert.equal(outcome.warnings.length, 0);
  const options = { onPart() {}, budget: { modelCalls: 1 } };
  const noting = agentWith("note", () => "noted");
  const limited = await simulate((prompt) => runAgent(noting, prompt, options), "go");
  assert.match(limited.reason, /budget/);
}

// Parallel calls with a clock never get each other's responses.
const summarizer = scriptedModel();
const pagesByText = new Map();
let runs = 0;
async function summarize(page) {
  const { text } = await generateText({ model: summarizer, prompt: withClock(page) });
  assert.equal(pagesByText.get(text) ?? page, page);
  pagesByText.set(text, page);
}
const prepareCall = async (call) => {
  await Promise.all((runs++ ? ["b", "a"] : ["a", "b"]).map(summarize));
  return call;
};
const researcher = agentWorker(agentWith("note", () => "noted", { prepareCall }));
assert.equal((await simulate(withReplay(researcher), "go")).state, "completed");

// What stays unrecorded gets a notice.
const bare = await simulate(
  withReplay(async () => (await generateText({ model: scriptedModel(), prompt: "Hi" })).text),
  "go",
);
assert.match(bare.warnings.join(), /a replay repeats a call of the AI SDK/);
const asking = agentWith("refund", () => assert.fail(), {
  toolApproval: { refund: "user-approval" },
});
const hiding = agentWorker(agentWith("delegate", () => starts[0](asking, "Refund")));
assert.match((await simulate(hiding, "go")).warnings.join(), /wants an approval/);

// A stream that the adapter has forced reports its tokens, unless the server refuses that. Nothing is recorded twice.
for (const refusesOptions of [false, true]) {
  const asked = [];
  const server = async (_, { body }) => {
    const { stream_options: options } = JSON.parse(body);
    asked.push(Boolean(options?.include_usage));
    if (options && refusesOptions) return Response.json({ error: {} }, { status: 400 });
    const chunk = { choices: [{ delta: { content: "Hi" }, finish_reason: "stop" }] };
    return new Response(`data: ${JSON.stringify(chunk)}\n\ndata: [DONE]\n\n`);
  };
  const settings = { name: "local", baseURL: "http://127.0.0.1", fetch: recorded(server) };
  const work = agentWorker(new ToolLoopAgent({ model: createOpenAICompatible(settings)("small") }));
  for (const prompt of ["first", "second"])
    assert.equal(namesOf(await simulate(work, prompt)), "agent,model");
  assert.deepEqual(asked, refusesOptions ? [true, false, false] : [true, true]);
}
const wrapped = agentWorker(
  agentWith(
    "pay",
    recordedTool("pay", () => "paid", { approve: true }),
  ),
);
assert.equal(
  namesOf(await simulate(wrapped, "go", { answers: { pay: true } })),
  "agent,model,tool pay,model",
);

// A recorded tool has the approvers of its agent.
const payer = agentWith("pay", recordedTool("pay", assert.fail, { approve: true }));
await assert.rejects(
  simulate(agentWorker(payer, { approvers: { pay: ["ana"] } }), "go", {
    answers: { pay: new AnswerBy("eve", true) },
  }),
  /eve is no approver/,
);
