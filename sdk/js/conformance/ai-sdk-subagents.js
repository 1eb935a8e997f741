/** The calls that hooks and tools of the AI SDK make themselves, in a simulation. */

import assert from "node:assert/strict";
import { createOpenAICompatible } from "@ai-sdk/openai-compatible";
import { generateText, ToolLoopAgent, tool } from "ai";
import { currentTask, RetryLater, simulate } from "mq9";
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
  assert.match(namesOf(outcome), /model,tool refund,model,tool delegate,model$/);
  assert.equal(clerk.settings.tools.refund.execute, execute);
}

// Neither does a hook. A tool that waits runs in each replay, with a notice.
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
