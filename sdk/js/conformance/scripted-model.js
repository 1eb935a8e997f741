/** A model of the AI SDK for simulations, whose texts and ids differ in each call. */

import { randomUUID } from "node:crypto";
import { MockLanguageModelV4 } from "ai/test";

const USAGE = { inputTokens: { total: 100 }, outputTokens: { total: 7 } };

/**
 * Each turn is a list of `[tool, input]`. After the last one, the model quotes the results of the tools. `calls` has the prompts.
 */
export function scriptedModel(...turns) {
  const respond = ({ prompt }) => {
    model.calls.push(prompt);
    const turn = turns[prompt.filter(({ role }) => role === "assistant").length];
    const results = prompt.filter(({ role }) => role === "tool").flatMap(({ content }) => content);
    const quoted = results.map(({ output }) => JSON.stringify(output));
    const content = turn?.map(([toolName, input]) => ({
      type: "tool-call",
      toolCallId: randomUUID(),
      toolName,
      input: JSON.stringify(input),
    })) ?? [{ type: "text", text: [randomUUID(), ...quoted].join(" ") }];
    const reason = turn ? "tool-calls" : "stop";
    return { content, finishReason: { unified: reason, raw: reason }, usage: USAGE, warnings: [] };
  };
  const doStream = async (request) => {
    const { content, finishReason, usage } = respond(request);
    const parts = content.flatMap((part) =>
      part.type === "text"
        ? [
            { type: "text-start", id: "0" },
            { type: "text-delta", id: "0", delta: part.text },
            { type: "text-end", id: "0" },
          ]
        : part,
    );
    return { stream: ReadableStream.from([...parts, { type: "finish", finishReason, usage }]) };
  };
  const model = new MockLanguageModelV4({ doGenerate: async (each) => respond(each), doStream });
  return Object.assign(model, { calls: [] });
}
