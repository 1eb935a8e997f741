// The research agent with the AI SDK. README.md says how to run it.

import { createOpenAICompatible } from "@ai-sdk/openai-compatible";
import { ToolLoopAgent, tool } from "ai";
import { connect } from "mq9";
import { agentTool, agentWorker } from "mq9/ai-sdk";
import { z } from "zod";

const {
  MODEL = "gpt-6.1-sol",
  OPENAI_API_KEY: apiKey,
  OPENAI_BASE_URL: baseURL = "https://api.openai.com/v1",
} = process.env;
const inputSchema = z.object({ text: z.string() });

const agent = new ToolLoopAgent({
  model: createOpenAICompatible({ name: "openai", baseURL, apiKey, includeUsage: true })(MODEL),
  instructions: "Search for the topic, let the reader read a source, and publish a short report.",
  tools: {
    search: tool({
      description: "Find sources.",
      inputSchema,
      execute: ({ text }) => [`An article about ${text}`, `A book about ${text}`],
    }),
    ask_reader: agentTool("reader", "Reads a source"),
    publish: tool({
      description: "Publish the report.",
      inputSchema,
      execute: ({ text }) => `published ${text.length} characters`,
    }),
  },
  toolApproval: { publish: "user-approval" },
});

const client = await connect();
const me = await client.agent("researcher", "Writes short reports");
console.log("The agent waits for tasks.");
await me.work(agentWorker(agent, { budget: { modelCalls: 20 } }));
