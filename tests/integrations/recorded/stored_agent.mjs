// The agent of stored_agents.py in JavaScript. Stored tasks replay this program: do not change it.

import { connect } from "mq9";
import { recorded, tool } from "mq9/recorded";

const order = JSON.parse(process.argv.at(-1));
const recordedFetch = recorded(fetch);
const post = (body) => ({ method: "POST", body: JSON.stringify(body) });

async function effect(name, text) {
  return (await fetch(`${order.models}/effect`, post({ name, text }))).text();
}

const tools = {
  search: tool("search", ({ text }) => effect("search", text)),
  send: tool("send", ({ text }) => effect("send", text), { approve: true }),
};

async function complete(messages, stream) {
  const request = post({ model: "small", messages, stream });
  const response = await recordedFetch(`${order.models}/chat/completions`, request);
  if (!stream) return (await response.json()).choices[0].message;
  const events = (await response.text()).matchAll(/^data: (\{.*)$/gm);
  const deltas = [...events].map(([, event]) => JSON.parse(event).choices[0].delta);
  return {
    role: "assistant",
    content: deltas.map((delta) => delta.content ?? "").join(""),
    tool_calls: deltas.flatMap((delta) => delta.tool_calls ?? []),
  };
}

async function work({ prompt, stream }) {
  const messages = [{ role: "user", content: prompt }];
  while (true) {
    const reply = await complete(messages, stream);
    if (!reply.tool_calls?.length) return reply.content;
    messages.push(reply);
    for (const call of reply.tool_calls) {
      const content = await tools[call.function.name](JSON.parse(call.function.arguments));
      messages.push({ role: "tool", tool_call_id: call.id, content });
    }
  }
}

const client = await connect(order.url, order.connect);
await client.work("js", work);
