// A durable agent of Mastra. It reads OPENAI_API_KEY, OPENAI_BASE_URL and MQ9_URL.

import { createOpenAI } from "@ai-sdk/openai";
import { Agent } from "@mastra/core/agent";
import { createTool } from "@mastra/core/tools";
import { connect } from "mq9";
import { recorded, tool } from "mq9/recorded";
import { z } from "zod";

const openai = createOpenAI({ fetch: recorded(fetch) });

function lookUp({ order }) {
  console.log("looked up order", order);
  return "paid, and not delivered";
}

function refund({ order }) {
  console.log("refunded order", order);
  return "done";
}

const inputSchema = z.object({ order: z.number() });
const agent = new Agent({
  id: "support",
  name: "Support",
  instructions: () => `Help the customers of a shop. It is ${new Date().toISOString()}.`,
  model: openai("gpt-6.1-sol"),
  tools: {
    lookUp: createTool({
      id: "lookUp",
      description: "Look up an order.",
      inputSchema,
      execute: tool("lookUp", lookUp),
    }),
    refund: createTool({
      id: "refund",
      description: "Refund an order.",
      inputSchema,
      execute: tool("refund", refund, { approve: true }),
    }),
  },
});

const client = await connect();
const me = await client.agent("support");
me.work(async (prompt) => (await agent.generate(prompt)).text);
