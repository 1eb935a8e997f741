// Runs generated chats without mq9, with it, and with a new worker after each approval. Prints one line of JSON for each seed.
// tests/integrations/frameworks/oracle/chats.py describes the agent.

import { createOpenAICompatible } from "@ai-sdk/openai-compatible";
import { generateText, streamText, ToolLoopAgent, tool, wrapLanguageModel } from "ai";
import { connect } from "mq9";
import { agentWorker } from "mq9/ai-sdk";
import { z } from "zod";

const { url, models, secret, chats } = JSON.parse(process.argv[2]);
const inputSchema = z.object({ text: z.string() });

const guardrail = {
  async wrapGenerate({ doGenerate }) {
    const response = await doGenerate();
    const redacted = (part) =>
      part.type === "text" ? { ...part, text: part.text.replaceAll(secret, "****") } : part;
    return { ...response, content: response.content.map(redacted) };
  },
};

function newAgent(chat, seen) {
  function recording(address, init) {
    const { messages, tools } = JSON.parse(init.body);
    seen.requests.push(JSON.stringify({ messages, tools }));
    return fetch(address, init);
  }
  function effect(name, text) {
    seen.effects.push(`${name} ${text}`);
    return `${name} ${text} is done`;
  }
  const model = createOpenAICompatible({
    name: "openai",
    baseURL: models,
    includeUsage: true,
    fetch: recording,
  })("small");
  const look = tool({ inputSchema, execute: ({ text }) => effect("look", text) });
  const subagent = new ToolLoopAgent({ model, tools: { look } });
  const context = { notes: [], counts: new Map(), agent: "triage" };
  const hint = async (prompt) =>
    (await (chat.seed % 3 ? generateText : streamText)({ model, prompt })).text;
  return new ToolLoopAgent({
    model: chat.has_guardrail ? wrapLanguageModel({ model, middleware: guardrail }) : model,
    toolsContext: { note: context, send: context, transfer_to_billing: context },
    runtimeContext: context,
    tools: {
      look,
      note: tool({
        inputSchema,
        execute({ text }, { context: { notes, counts } }) {
          counts.set(text, notes.push(text));
          return { done: effect("note", text) };
        },
      }),
      send: tool({
        inputSchema,
        execute: ({ text }, { context }) =>
          `${effect("send", text)} ${context.notes} ${[...context.counts]}`,
      }),
      delegate: tool({
        inputSchema,
        execute: async ({ text }) => (await subagent.generate({ prompt: text })).text,
      }),
      transfer_to_billing: tool({
        inputSchema,
        execute: (_, { context }) => Object.assign(context, { agent: "billing" }).agent,
      }),
    },
    toolApproval: {
      send: ({ text }) => (seen.effects.includes(`send ${text}`) ? "denied" : "user-approval"),
    },
    stopWhen: ({ steps }) => steps.length >= 3 && seen.effects.length % 2 === 1,
    async prepareStep({ runtimeContext: { agent }, stepNumber }) {
      return {
        instructions: `You are ${agent}. ${chat.has_hook ? await hint(`A hint for step ${stepNumber}?`) : ""}`,
      };
    },
  });
}

function approves(chat, seen, { text }) {
  return (seen.questions.push(text) + chat.seed) % 4 > 0;
}

async function alone(chat, seen) {
  const messages = [];
  for (const prompt of chat.prompts) {
    const agent = newAgent(chat, seen);
    for (let next = { role: "user", content: prompt }; next.content.length;) {
      messages.push(next);
      const result = await agent.generate({ messages });
      messages.push(...result.responseMessages);
      const asked = result.finalStep.content.filter(
        (part) => part.type === "tool-approval-request" && !part.isAutomatic,
      );
      const content = asked.map(({ approvalId, toolCall }) => {
        const approved = approves(chat, seen, toolCall.input);
        return {
          type: "tool-approval-response",
          approvalId,
          approved,
          reason: approved ? undefined : "The user has refused this call.",
        };
      });
      next = { role: "tool", content };
      if (!asked.length) seen.results.push(result.text);
    }
  }
  seen.calls = seen.requests.length;
}

async function nextQuestion(task, chat, seen) {
  for await (const part of task.stream({ questions: true })) {
    if (part.kind === "question") return part.value;
    seen.hasLeaked ||= chat.has_guardrail && part.text.includes(secret);
  }
}

async function withMq9(chat, seen, isCold) {
  const address = await client.mailboxCreate(undefined, { ttlMs: 3_600_000, maxDeliver: 1 });
  const session = await client.mailboxCreate(undefined, { ttlMs: 3_600_000 });
  async function startWorker() {
    const own = await connect(url);
    await own.work(address, agentWorker(newAgent(chat, seen)));
    return own;
  }
  let worker = await startWorker();
  for (const prompt of chat.prompts) {
    const task = await client.submit(address, prompt, { session, context: 1024 });
    for (
      let asked = await nextQuestion(task, chat, seen);
      asked;
      asked = await nextQuestion(task, chat, seen)
    ) {
      if (isCold) worker = await worker.close().then(startWorker);
      await task.answer(approves(chat, seen, asked.value.arguments), { question: asked.id });
    }
    seen.results.push(await task.result());
    seen.calls += (await task.status()).usage.modelCalls;
    seen.warnings.push(...(await task.steps()).filter((step) => step.kind === "warning"));
  }
  await worker.close();
}

async function observe(run, chat, isCold) {
  const seen = {
    requests: [],
    effects: [],
    questions: [],
    results: [],
    warnings: [],
    calls: 0,
    hasLeaked: false,
  };
  await run(chat, seen, isCold);
  return { ...seen, requests: seen.requests.sort(), effects: seen.effects.sort() }; // subagents run at the same time
}

const client = await connect(url);
for (const chat of chats) {
  console.log(
    JSON.stringify([
      await observe(alone, chat),
      await observe(withMq9, chat, false),
      await observe(withMq9, chat, true),
    ]),
  );
}
await client.close();
