/** What people see of an agent: its live output, and its questions about tool calls. */

import { TaskFailed } from "../errors.js";
import { LABEL_CHARS_MAX, pieces } from "../labels.js";
import type { RunningTask } from "../running-task.js";
import { newId } from "../sealing.js";

const VALUE_BYTES_MAX = 32 * 1024; // as JSON; with these, a part is below its limit, also when it is sealed
const QUESTION_BYTES_MAX = 44_000; // so much fits into an event, also with a seal
const CUT_CHARS = [Infinity, 16_000, 4000, 1000]; // for the texts in a larger question
const PREVIEW_CHARS = 4000;
const NAME_CHARS_MAX = 60;
// Characters that a person does not see.
const HIDDEN =
  /[\u007f-\u009f\u061c\u200b\u200e\u200f\u2028-\u202e\u2060-\u206f\ufeff\ufff9-\ufffb\u{e0000}-\u{e007f}]/gu;

/** The text that tells the model of a refusal. @internal */
export const REFUSAL = "The user has refused this call.";

/** @internal */
export interface ToolCall {
  toolName: string;
  toolCallId: string;
  input: unknown;
}

/** The name of a tool in the name of a row. @internal */
export function shortName(toolName: string): string {
  return toolName.slice(0, NAME_CHARS_MAX);
}

/** Emits the tokens of one response. @internal */
export type EmitTokens = (type: "text" | "reasoning", tokens: string) => void;

/** @internal */
export class AgentOutput {
  constructor(
    private readonly task: RunningTask,
    readonly source?: string,
  ) {}

  response(): EmitTokens {
    const id = newId().slice(0, 8);
    return (type, tokens) => {
      for (const piece of pieces(tokens)) this.task.emit(piece, { type, source: this.source, id });
    };
  }

  toolCall(call: ToolCall): void {
    this.#tool("tool_call", call, { arguments: preview(call.input) });
  }

  toolResult(call: ToolCall, output: unknown): void {
    this.#tool("tool_result", call, { output: preview(output) });
  }

  toolError(call: ToolCall, failure: unknown): void {
    this.#tool("tool_result", call, { error: preview(Object(failure).message ?? failure) });
  }

  toolDenied(call: ToolCall): void {
    this.#tool("tool_result", call, { denied: true });
  }

  #tool(
    type: "tool_call" | "tool_result",
    { toolName, toolCallId }: ToolCall,
    fields: object,
  ): void {
    const label = { type, source: this.source, id: toolCallId.slice(0, LABEL_CHARS_MAX) };
    this.task.emit({ name: toolName.slice(0, LABEL_CHARS_MAX), ...fields }, label);
  }
}

/**
 * The question about a tool call. If the arguments exceed an event, each of them stays, long texts
 * lose their end, and the question says `cut`. @internal
 */
export function questionAbout(verb: "approve" | "call", { toolName, input }: ToolCall): object {
  for (const charsMax of CUT_CHARS) {
    const json = JSON.stringify(input ?? null, (_, value) =>
      typeof value === "string" ? cut(value, charsMax) : value,
    );
    const shown = verb === "approve" ? json.replace(HIDDEN, "\ufffd") : json;
    if (sizeBytes(shown) > QUESTION_BYTES_MAX) continue;
    return {
      [verb]: toolName,
      arguments: JSON.parse(shown),
      ...(charsMax < Infinity && { cut: true }),
    };
  }
  throw new TaskFailed(
    `the arguments of ${toolName} do not fit into a question of ${QUESTION_BYTES_MAX} bytes`,
  );
}

function preview(value: unknown): unknown {
  let json: string;
  try {
    json =
      JSON.stringify(value, (_, each) => (typeof each === "bigint" ? String(each) : each)) ??
      "null";
  } catch {
    return null; // the value contains itself
  }
  return sizeBytes(json) <= VALUE_BYTES_MAX
    ? JSON.parse(json)
    : cut(typeof value === "string" ? value : json, PREVIEW_CHARS);
}

function cut(text: string, charsMax: number): string {
  if (text.length <= charsMax) return text;
  const kept = text.slice(0, charsMax).replace(/[\ud800-\udbff]$/, "");
  return `${kept} [${text.length - kept.length} more characters]`;
}

function sizeBytes(text: string): number {
  return new TextEncoder().encode(text).length;
}
