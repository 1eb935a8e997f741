/** What happens to an approval of the AI SDK after a retry or a release, in a simulation. */

import assert from "node:assert/strict";
import { generateText, ToolLoopAgent, tool } from "ai";
import { AnswerBy, currentTask, RetryLater, simulate } from "mq9";
import { agentWorker, runAgent } from "mq9/ai-sdk";
import { z } from "zod";
import { scriptedModel } from "./scripted-model.js";

const inputSchema = z.object({ order: z.number() });
const ORDER = { order: 7 };
const answering = (answer) => ({ answers: { refund: answer, locate: answer } });

/** The first run has the old settings, and all later ones the new settings. */
function released(model, before, after, options) {
  let runs = 0;
  return async (prompt, task) => {
    const agent = new ToolLoopAgent({ model, ...(runs++ ? after : before) });
    const { output } = await runAgent(agent, prompt, options);
    await task.sleep("replay", 60_000);
    return output;
  };
}

const refunds = [];
const execute = ({ order }) => refunds.push(order);
const refund = tool({ inputSchema, needsApproval: true, execute });
const old = { tools: { refund } };
const renamed = { tools: { repay: refund } };
const stricter = {
  tools: { refund: { ...refund, inputSchema: inputSchema.extend({ reason: z.string() }) } },
};
const model = scriptedModel([["refund", ORDER]]);

// An approved call that the new code cannot make pauses the task. A refused one does not.
for (const after of [renamed, stricter, { ...old, activeTools: [] }]) {
  const paused = simulate(released(model, old, after), "go", answering(true));
  await assert.rejects(paused, /paused: the agent no longer makes a call.*approve refund/);
}
const refused = await simulate(released(model, old, renamed), "go", answering(false));
assert.deepEqual([refused.state, refunds], ["completed", []]);
await simulate(released(model, old, old), "go", answering(true));
assert.deepEqual(refunds.splice(0), [7]);

// So does a finished call. A call that was never valid does not.
const plain = tool({ inputSchema, execute });
const finished = released(model, { tools: { refund: plain } }, { tools: { repay: plain } });
await assert.rejects(simulate(finished, "go"), /paused: .*tool refund/);
assert.equal((await simulate(released(model, renamed, renamed), "go")).state, "completed");
assert.deepEqual(refunds.splice(0), [7]);

// A retry after the yes sends the draft that the person has seen.
const sent = [];
const writer = scriptedModel();
async function draftAndSend() {
  const { text } = await generateText({ model: writer, prompt: `Draft at ${Math.random()}` });
  if (!(await currentTask().approve(text, { name: "draft" }))) return "refused";
  return currentTask().step("send", () => {
    if (sent.push(text) === 1) throw new RetryLater(1000, "the mail server is down");
    return "sent";
  });
}
const mailer = new ToolLoopAgent({
  model: scriptedModel([["mail", ORDER]]),
  tools: { mail: tool({ inputSchema, execute: draftAndSend }) },
});
const { questions } = await simulate(agentWorker(mailer, { toolsWithSteps: "mail" }), "go", {
  answers: { draft: true },
});
assert.deepEqual([sent, writer.calls.length], [[questions[0], questions[0]], 1]);

// The question shows the defaults with which the tool runs.
const used = [];
const withDefault = tool({
  inputSchema: inputSchema.extend({ amount: z.number().default(250) }),
  needsApproval: true,
  execute: (input) => used.push(input),
});
const cashier = agentWorker(new ToolLoopAgent({ model, tools: { refund: withDefault } }));
const [approval] = (await simulate(cashier, "go", answering(true))).questions;
assert.deepEqual([approval.arguments, ...used], Array(2).fill({ order: 7, amount: 250 }));

// Approvers, for all tools or by name.
const support = new ToolLoopAgent({ model, ...old });
for (const approvers of [["ana"], { refund: ["ana"] }]) {
  const work = agentWorker(support, { approvers });
  await assert.rejects(simulate(work, "go", answering(new AnswerBy("eve"))), /no approver/);
  await simulate(work, "go", answering(new AnswerBy("ana")));
  assert.deepEqual(refunds.splice(0), [7]);
}
assert.throws(() => agentWorker(support, { approvers: { refnud: ["ana"] } }), /no tool/);
assert.throws(() => agentWorker(support, { approvers: { refund: [] } }), /`approvers` must/);

// The result of a caller's tool has its schema. A chat page can report an error instead.
const locate = tool({ inputSchema, outputSchema: z.object({ city: z.string() }) });
const locator = agentWorker(
  new ToolLoopAgent({ model: scriptedModel([["locate", ORDER]]), tools: { locate } }),
  { toolsOfCaller: "locate" },
);
const resultFor = async (answer) => (await simulate(locator, "go", answering(answer))).result;
assert.match(await resultFor('{"city": "Rome"}'), /"value":\{"city":"Rome"\}/);
assert.match(await resultFor({ error: "no signal" }), /no signal/);
await assert.rejects(resultFor({ town: "Rome" }), /answer\.city/);
