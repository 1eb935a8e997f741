// The tool calls in the entries of a conversation, which have the format of their framework.
import { isObject, listIn } from "./schema.js";

/** Calls as {id, name, input}, and their results as {id, output}. */
export function toolUsesIn(entry) {
  return listIn(entry?.items)
    .filter(isObject)
    .flatMap((item) => [item, ...[item.parts, item.content, item.tool_calls].flatMap(listIn)])
    .filter(isObject)
    .flatMap(toolUse);
}

function toolUse(part) {
  // Pydantic AI
  if (part.part_kind === "tool-call")
    return { id: part.tool_call_id, name: part.tool_name, input: part.args };
  if (part.part_kind && part.tool_name) return { id: part.tool_call_id, output: part.content };
  switch (part.type) {
    // OpenAI Agents
    case "function_call":
      return { id: part.call_id, name: part.name, input: part.arguments };
    case "function_call_output":
      return { id: part.call_id, output: part.output };
    // LangGraph
    case "tool_call":
      return { id: part.id, name: part.name, input: part.args };
    case "tool":
      return { id: part.tool_call_id, output: part.content };
    // AI SDK
    case "tool-call":
      return { id: part.toolCallId, name: part.toolName, input: part.input };
    case "tool-result":
      return { id: part.toolCallId, output: part.output?.value ?? part.output };
    default:
      return [];
  }
}
