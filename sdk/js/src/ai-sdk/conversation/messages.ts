/** The messages of the AI SDK as items of a conversation, and back. No IO. */

import type { ModelMessage, ProviderMetadata, ToolResultPart } from "ai";
import { toStored } from "../../frameworks/stored-values.js";

const NO_RESULT = "The turn ended before this call had a result. The tool may or may not have run."; // for the model

type Named = Pick<ToolResultPart, "toolCallId" | "toolName">;
type Part = Exclude<ModelMessage["content"], string>[number];

/** @internal */
export type ToolOutput = ToolResultPart["output"];

/** @internal */
export function resultMessage(
  { toolCallId, toolName }: Named,
  output: ToolOutput,
  providerOptions?: ProviderMetadata,
): ModelMessage {
  return {
    role: "tool",
    content: [{ type: "tool-result", toolCallId, toolName, output, providerOptions }],
  };
}

/** The placeholder for a call without a result. @internal */
export function placeholder(call: Named): ModelMessage {
  return resultMessage(call, { type: "text", value: NO_RESULT });
}

/**
 * Each result is an item, as when its tool has stored it. Approvals are left out unless the provider needs them: their ids differ
 * between runs, and a later turn must not execute their calls. @internal
 */
export function itemsOf(messages: ModelMessage[]): unknown[] {
  const responses = messages
    .flatMap(partsOf)
    .filter((part) => part.type === "tool-approval-response");
  const ofProvider = new Set(
    responses.filter((part) => part.providerExecuted).map((part) => part.approvalId),
  );
  return messages.flatMap((message) => {
    if (typeof message.content === "string") return toStored(message);
    const parts = partsOf(message).filter(
      (part) => !("approvalId" in part) || ofProvider.has(part.approvalId),
    );
    const contents = message.role === "tool" ? parts.map((part) => [part]) : [parts];
    return contents.map((content) => toStored({ ...message, content }));
  });
}

/** The history with exactly one result for each tool call, as providers demand. `prompt` can begin with the last ones. @internal */
export function paired(history: ModelMessage[], prompt: ModelMessage[]): ModelMessage[] {
  const repaired: ModelMessage[] = [];
  const open = new Map<string, Named & { providerExecuted?: boolean }>();
  const closeCalls = () => {
    const missing = [...open.values()].filter((call) => !call.providerExecuted);
    repaired.push(...missing.map(placeholder));
    open.clear();
  };
  for (const message of history) {
    if (message.role === "tool") {
      const content = message.content.filter(
        (part) => part.type !== "tool-result" || open.delete(part.toolCallId),
      );
      if (content.length) repaired.push({ ...message, content });
      continue;
    }
    closeCalls();
    repaired.push(message);
    for (const part of partsOf(message))
      if (part.type === "tool-call") open.set(part.toolCallId, part);
  }
  for (const message of prompt) {
    if (message.role !== "tool") break;
    for (const part of message.content)
      if (part.type === "tool-result") open.delete(part.toolCallId);
  }
  closeCalls();
  return repaired;
}

function partsOf({ content }: ModelMessage): Part[] {
  return typeof content === "string" ? [] : content;
}
