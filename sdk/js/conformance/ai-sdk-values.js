// The values of tools keep their classes, and parallel agents do not swap their responses. This needs no broker.

import assert from "node:assert/strict";
import { setTimeout } from "node:timers/promises";
import { ToolLoopAgent, tool } from "ai";
import { MockLanguageModelV4 } from "ai/test";
import { RetryLater, simulate } from "mq9";
import { agentWorker, runAgent } from "mq9/ai-sdk";
import { z } from "zod";

const reply = (content, unified) => ({
  content: [content],
  finishReason: { unified },
  usage: { inputTokens: {}, outputTokens: {} },
  warnings: [],
});

/** The last request of an agent with this tool, with and without mq9. */
async function requestsWith(fields) {
  const call = reply(
    { type: "tool-call", toolCallId: "1", toolName: "read", input: "{}" },
    "tool-calls",
  );
  const doGenerate = async ({ prompt }) =>
    prompt.length > 1 ? reply({ type: "text", text: "done" }, "stop") : call;
  const model = new MockLanguageModelV4({ doGenerate });
  const agent = new ToolLoopAgent({
    model,
    tools: { read: tool({ inputSchema: z.object({}), ...fields }) },
  });
  await agent.generate({ prompt: "go" });
  await simulate(agentWorker(agent, { stream: false }), "go");
  return [1, 3].map((index) => JSON.stringify(model.doGenerateCalls[index].prompt));
}

const asText = (convert) => (call) => ({ type: "text", value: convert(call.output) });
for (const fields of [
  {
    execute: () => Buffer.from("photo"),
    toModelOutput: asText((output) => output.toString("base64")),
  },
  {
    execute: () => new ArrayBuffer(3),
    toModelOutput: asText((output) => `${output.byteLength} bytes`),
  },
  { execute: () => Promise.reject({ code: 23505 }) },
  { execute: () => Promise.reject("no such order") },
]) {
  assert.equal(...(await requestsWith(fields)));
}

const delaysMs = [0, 50, 50, 0];
async function write(topic) {
  const model = new MockLanguageModelV4({
    doGenerate: reply({ type: "text", text: topic }, "stop"),
  });
  await setTimeout(delaysMs.pop()); // in place of a request outside a step
  return (
    await runAgent(new ToolLoopAgent({ model, instructions: topic }), "go", { stream: false })
  ).output;
}
const { state, reason, result } = await simulate(async () => {
  const texts = await Promise.all(["tea", "coffee"].map(write));
  if (delaysMs.length) throw new RetryLater(0);
  return texts;
}, "go");
if (state === "completed") assert.deepEqual(result, ["tea", "coffee"]);
else assert.match(reason, /its own `name`/);
