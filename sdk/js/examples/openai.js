// A durable agent with the package `openai`. It reads OPENAI_API_KEY, OPENAI_BASE_URL and MQ9_URL.

import { connect } from "mq9";
import { recorded, tool } from "mq9/recorded";
import OpenAI from "openai";

const openai = new OpenAI({ fetch: recorded(fetch) });

function lookUp({ order }) {
  console.log("looked up order", order);
  return "paid, and not delivered";
}

function refund({ order }) {
  console.log("refunded order", order);
  return "done";
}

const parameters = { type: "object", properties: { order: { type: "integer" } } };
const tools = [
  { name: "lookUp", function: tool("lookUp", lookUp) },
  { name: "refund", function: tool("refund", refund, { approve: true }) },
].map((each) => ({ type: "function", function: { ...each, parameters, parse: JSON.parse } }));

function support(prompt) {
  const messages = [
    { role: "system", content: `Help the customers of a shop. It is ${new Date().toISOString()}.` },
    { role: "user", content: prompt },
  ];
  const streaming = { stream: true, stream_options: { include_usage: true } };
  const request = { model: "gpt-6.1-sol", messages, tools, ...streaming };
  return openai.chat.completions.runTools(request).finalContent();
}

const client = await connect();
const me = await client.agent("support");
me.work(support);
