/**
 * Turns the live output of a task into the chunks of one UI message. No IO.
 *
 * The message has no step boundaries, so that `reset-step` withdraws all of it: at the start of each stream, and for a `restart`.
 */

import type { UIMessageChunk } from "ai";
import type { Question } from "../../questions.js";
import type { Part } from "../../task.js";
import { encodeJson, isEqual } from "../../values.js";

type Chunks = Generator<UIMessageChunk>;
type Emitted = Pick<Part, "type" | "source" | "id" | "value">;

interface Block {
  type: "text" | "reasoning";
  id: string;
  parts: Emitted[];
}

interface Call {
  toolCallId: string;
  toolName: string;
  input: unknown;
}

/** @internal */
export class Reply {
  #parts: Emitted[] = [];
  #texts: Block[] = [];
  readonly #blocks = new Map<string, Block>(); // the open ones, by label
  readonly #calls = new Map<string, Call>(); // those without a result, by source and id
  #isVoid = true; // the page keeps its message until there is something to replace it
  #hasGap = false;

  constructor(private readonly id: string) {}

  *add(part: Part): Chunks {
    if (part.kind === "restart") {
      this.#isVoid = true;
      this.#hasGap = false;
      return;
    }
    this.#hasGap ||= part.omitted > 0;
    if (part.value !== "" || part.type === "custom") yield* this.#show(part);
  }

  /** A question is a tool call that needs an approval, or an output from the page. */
  *ask(question: Question): Chunks {
    yield* this.#reset();
    const { toolName, input, isApproval } = asCall(question);
    const named = [...this.#calls].filter(([, call]) => call.toolName === toolName);
    const [key = "", call] = named.find(([, each]) => isEqual(each.input, input)) ?? named[0] ?? [];
    this.#calls.delete(key);
    const toolCallId = call?.toolCallId ?? `${this.id}-${question.id}`;
    const toolMetadata = toolMetadataOf(question, input);
    yield {
      type: "tool-input-available",
      toolCallId,
      toolName,
      input,
      providerExecuted: isApproval,
      toolMetadata,
    };
    if (isApproval) yield { type: "tool-approval-request", toolCallId, approvalId: toolCallId };
  }

  /**
   * Yield the chunks for the result of the task. Only the result is durable, so it replaces a text
   * with gaps.
   */
  *complete(result: unknown): Chunks {
    yield* this.#reset();
    if (typeof result !== "string") {
      if (result !== null && result !== undefined) yield { type: "data-result", data: result };
      return;
    }
    if (this.#texts.map(textOf).join("").includes(result.trim())) return;
    const last = this.#texts.at(-1);
    if (last && (this.#hasGap || result.includes(textOf(last)))) {
      const replaced = new Set(last.parts);
      this.#isVoid = true;
      for (const part of this.#parts.filter((each) => !replaced.has(each))) yield* this.#show(part);
    }
    yield* this.#show({ value: result, id: "result" });
  }

  /** Yield the chunks that must precede the last chunk of a stream. */
  *close(): Chunks {
    yield* this.#reset();
    yield* this.#endBlocks(() => true);
  }

  *#reset(): Chunks {
    if (!this.#isVoid) return;
    this.#isVoid = false;
    this.#parts = [];
    this.#texts = [];
    this.#blocks.clear();
    this.#calls.clear();
    yield { type: "reset-step" };
  }

  *#show(part: Emitted): Chunks {
    yield* this.#reset();
    const { type = "text", value } = part;
    const id = `${this.id}-${this.#parts.push(part)}`; // some providers use the same ids in each response
    if (type === "tool_call" || type === "tool_result") yield* this.#tool(part, id);
    else if (type === "custom" || typeof value !== "string")
      yield { type: "data-custom", data: value };
    else yield* this.#tokens(type, part, id);
  }

  *#tokens(type: Block["type"], part: Emitted, id: string): Chunks {
    const label = JSON.stringify([type, part.source, part.id]);
    const block = this.#blocks.get(label) ?? { type, id, parts: [] };
    if (!block.parts.length) {
      this.#blocks.set(label, block);
      if (type === "text") this.#texts.push(block);
      yield { type: `${type}-start`, id, ...metadataOf(part) };
    }
    block.parts.push(part);
    yield { type: `${type}-delta`, id: block.id, delta: part.value };
  }

  *#tool(part: Emitted, id: string): Chunks {
    const {
      name = "tool",
      arguments: input = {},
      output = null,
      error,
      denied,
    } = Object(part.value);
    const key = JSON.stringify([part.source, part.id]);
    const known = part.type === "tool_result" ? this.#calls.get(key) : undefined;
    const toolCallId = known?.toolCallId ?? id;
    if (!known) {
      const call = { toolCallId, toolName: String(name), input };
      this.#calls.set(key, call);
      yield* this.#endBlocks((block) => !block.parts[0]?.id); // without ids, only a call separates two responses
      yield { type: "tool-input-available", ...call, providerExecuted: true, ...metadataOf(part) };
    }
    if (part.type === "tool_call") return;
    this.#calls.delete(key);
    if (denied) yield* denial(toolCallId);
    else if (error !== undefined)
      yield { type: "tool-output-error", toolCallId, errorText: String(error) };
    else yield { type: "tool-output-available", toolCallId, output };
  }

  *#endBlocks(isEnded: (block: Block) => boolean): Chunks {
    for (const [label, block] of this.#blocks) {
      if (!isEnded(block)) continue;
      this.#blocks.delete(label);
      yield { type: `${block.type}-end`, id: block.id };
    }
  }
}

/** The SDK expects that a denied call has its approval. */
function* denial(toolCallId: string): Chunks {
  yield { type: "tool-approval-request", toolCallId, approvalId: toolCallId };
  yield { type: "tool-approval-response", approvalId: toolCallId, approved: false };
  yield { type: "tool-output-denied", toolCallId };
}

function textOf(block: Block): string {
  return block.parts.map((part) => part.value).join("");
}

function metadataOf({ source }: Emitted) {
  return source ? { providerMetadata: { mq9: { source } } } : {};
}

/** What a person must see beside the input of a call. The page's JSON.parse rounds large numbers. */
function toolMetadataOf({ id, value, refusal }: Question, input: unknown) {
  const inputJson = encodeJson(input, "the question");
  return {
    question: id,
    ...(Object(value).cut === true && { cut: true }),
    ...(refusal && { refusal }),
    ...(JSON.stringify(JSON.parse(inputJson)) !== inputJson && { inputJson }),
  };
}

/** The standard questions of the adapters name their tool (docs/design/frameworks.md). All others are the tool `question`. */
function asCall({ value, choices, type }: Question): {
  toolName: string;
  input: unknown;
  isApproval: boolean;
} {
  const fields = Object(value);
  const isYesOrNo = type === "boolean" || (!type && !choices.length);
  if ("arguments" in fields) {
    const input = fields.arguments;
    if (typeof fields.approve === "string" && isYesOrNo)
      return { toolName: fields.approve, input, isApproval: true };
    if (typeof fields.call === "string") return { toolName: fields.call, input, isApproval: false };
  }
  const reviewed = fields.type === "tool_approval" ? [fields] : fields.action_requests; // by the middleware of LangChain
  const isReview = Array.isArray(reviewed) && isYesOrNo;
  if (isReview && reviewed.length === 1 && typeof reviewed[0]?.name === "string") {
    return { toolName: reviewed[0].name, input: reviewed[0].args, isApproval: true };
  }
  return {
    toolName: "question",
    input: { question: value, choices, type },
    isApproval: isReview || type === "boolean",
  };
}
