// The agent of tests/integrations/frameworks for the AI SDK. Its argument is JSON; agents.py explains it, and the tools.

import { createOpenAICompatible } from "@ai-sdk/openai-compatible";
import { APICallError, ToolLoopAgent, tool } from "ai";
import { connect, currentTask, RetryLater, TaskFailed } from "mq9";
import { agentTool, agentWorker } from "mq9/ai-sdk";
import { z } from "zod";

const order = JSON.parse(process.argv[2]);

async function effect(name, text) {
  const reply = await (
    await fetch(`${order.models}/effect`, { method: "POST", body: JSON.stringify({ name, text }) })
  ).text();
  if (reply === "later") throw new RetryLater(0, "later");
  if (reply === "failed") throw new TaskFailed("the tool gives up");
  if (reply === "error") throw new Error("the tool is broken");
  return reply;
}

const inputSchema = z.object({ text: z.string() });
const provider = createOpenAICompatible({
  name: "openai",
  baseURL: order.models,
  includeUsage: true,
});
const search = tool({ inputSchema, execute: ({ text }) => effect("search", text) });
const note = tool({
  inputSchema,
  execute({ text }, { context: { notes } }) {
    notes.push(text);
    return notes.join();
  },
});
const delegate = tool({
  inputSchema,
  async execute({ text }) {
    const subagent = new ToolLoopAgent({ model: provider("small"), tools: { search } });
    const plan = { turns: [[["search", text]]], is_endless: false, time: Date.now() };
    return (await subagent.generate({ prompt: `PLAN ${JSON.stringify(plan)}` })).text;
  },
});
const agent = new ToolLoopAgent({
  id: "tester",
  model: provider(order.model ?? "small"),
  instructions: order.is_changed ? "Be brief." : "Be friendly.",
  maxRetries: 0,
  maxOutputTokens: order.max_tokens,
  tools: order.has_no_tools
    ? {}
    : {
        search,
        ...(order.keeps_context && { note }),
        delegate,
        send: tool({ inputSchema, execute: ({ text }) => effect("send", text) }),
        confirm: tool({
          inputSchema,
          execute: ({ text }) => currentTask().ask(text, { name: "confirm" }),
        }),
        locate: tool({ inputSchema }),
        ask_helper: agentTool(order.helper, "Helps", { sealFor: order.seal_for }),
        transfer_to_helper: agentTool(order.helper, "Takes over", {
          handOff: true,
          sealFor: order.seal_for,
        }),
      },
  toolsContext: order.keeps_context && { note: { notes: [] } },
  toolApproval: order.is_changed ? {} : { send: "user-approval" },
});

const spans = {
  startActiveSpan(name, { attributes }, work) {
    const end = () =>
      fetch(`${order.models}/span`, { method: "POST", body: JSON.stringify({ name, attributes }) });
    return work({ setAttributes: (more) => Object.assign(attributes, more), setStatus() {}, end });
  },
};
const work = agentWorker(agent, {
  budget: { modelCalls: order.model_calls },
  toolsWithSteps: order.tools_with_steps,
  toolsOfCaller: order.tools_of_caller,
  keepContext: order.keeps_context,
  ifBusy: order.if_busy,
  stream: order.stream,
  tracer: order.has_spans ? spans : undefined,
});

async function withBackup([first, backup], task) {
  try {
    return await work(first);
  } catch (failure) {
    if (!backup) {
      await task.step("log", () => effect("log", "error"));
      throw backup === null ? new Error(`the agent has failed: ${failure.message}`) : failure;
    }
    const status = APICallError.isInstance(failure) ? failure.statusCode : null;
    const seen = [failure.name, failure.message, status, await work(backup)];
    await task.approve(seen);
    return seen;
  }
}

const client = await connect(order.url, order.connect);
await client.work(order.address, order.has_backup ? withBackup : work);
