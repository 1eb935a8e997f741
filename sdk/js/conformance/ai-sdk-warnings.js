// A worker warns once of a changed context, and once of a model that does not stream. This needs no broker.

import assert from "node:assert/strict";
import { ToolLoopAgent, tool, wrapLanguageModel } from "ai";
import { MockLanguageModelV4 } from "ai/test";
import { simulate } from "mq9";
import { agentWorker } from "mq9/ai-sdk";
import { z } from "zod";

const warnings = [];
console.warn = (text) => warnings.push(text);
const doGenerate = {
  content: [{ type: "tool-call", toolCallId: "1", toolName: "note", input: "{}" }],
  finishReason: { unified: "tool-calls" },
  usage: { inputTokens: {}, outputTokens: {} },
  warnings: [],
};
const notes = [];
const agent = new ToolLoopAgent({
  model: wrapLanguageModel({ model: new MockLanguageModelV4({ doGenerate }), middleware: {} }),
  tools: {
    note: tool({
      inputSchema: z.object({}),
      execute: (_, { context }) => context.notes.push("new"),
    }),
  },
  toolsContext: { note: { notes } },
  stopWhen: () => true,
});
for (const prompt of ["first", "second"]) await simulate(agentWorker(agent), prompt);
assert.deepEqual([notes, warnings.length], [[], 2]);
assert.match(warnings[0], /stream: true/);
assert.match(warnings[1], /its own copy of `toolsContext.note.notes/);
