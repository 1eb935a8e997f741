// The agent of chats.py in the AI SDK. For each line of its input, it runs without mq9, unless the line is empty. It replies with
// the CPU time so far.

import { createInterface } from "node:readline";
import { createOpenAICompatible } from "@ai-sdk/openai-compatible";
import { ToolLoopAgent, tool } from "ai";
import { connect } from "mq9";
import { agentWorker } from "mq9/ai-sdk";
import { z } from "zod";

const [baseURL, url] = process.argv.slice(1);
const inputSchema = z.object({ text: z.string() });
const agent = new ToolLoopAgent({
  id: "support",
  model: createOpenAICompatible({ name: "openai", baseURL, includeUsage: true })("small"),
  instructions: "You are support.",
  tools: {
    look: tool({ inputSchema, execute: ({ text }) => `look ${text} is done` }),
    send: tool({ inputSchema, execute: ({ text }) => `send ${text} is done` }),
  },
  toolApproval: { send: "user-approval" },
  stopWhen: () => false,
});

async function alone(prompt) {
  const messages = [];
  for (let next = { role: "user", content: prompt }; next.content.length; ) {
    messages.push(next);
    const result = await agent.generate({ messages });
    messages.push(...result.responseMessages);
    const asked = result.finalStep.content.filter((part) => part.type === "tool-approval-request");
    next = {
      role: "tool",
      content: asked.map(({ approvalId }) => ({
        type: "tool-approval-response",
        approvalId,
        approved: true,
      })),
    };
  }
}

const client = await connect(url);
await client.work("agent", agentWorker(agent));
for await (const prompt of createInterface({ input: process.stdin })) {
  if (prompt) await alone(prompt);
  const { user, system } = process.cpuUsage();
  console.log((user + system) / 1e6);
}
await client.close();
