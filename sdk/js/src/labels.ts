/** The labels of live output: part types, and how a step stores a labelled part (docs/design/tasks.md#live-output). */

import { invalidRequest } from "./errors.js";
import { encodeJson, Json, parseJson } from "./values.js";
import type { Fields } from "./wire.js";

const PART_TYPES = ["text", "reasoning", "tool_call", "tool_result", "custom"] as const;
/** The maximum length of a source, and of an id. @internal */
export const LABEL_CHARS_MAX = 256;
const PART_CHARS_MAX = 4000; // a text of this length is below the limit of a part, also as sealed JSON
const MARK = '{"$part":';

/** Texts with the same label belong together. */
export interface Label {
  /** `text` by default. Only a stream with `typed` has the other types. */
  type?: (typeof PART_TYPES)[number];
  /** The agent or node, such as `billing/refunds`. */
  source?: string;
  /** The response of the model, or the call of a tool. */
  id?: string;
}

/** The JSON of a part for `RunOutput`. A value that only looks like a labelled part stays a value. @internal */
export function withLabel(
  json: string,
  { type = "text", source = "", id = "" }: Label = {},
): string {
  if (type === "text" && !source && !id && !json.startsWith(MARK)) return json;
  if (!PART_TYPES.includes(type))
    throw invalidRequest(`the type of a part is one of ${PART_TYPES.join(", ")}; it is ${type}`);
  if (
    ![source, id].every((each) => typeof each === "string" && [...each].length <= LABEL_CHARS_MAX)
  ) {
    throw invalidRequest(
      `\`source\` and \`id\` of a part are texts of up to ${LABEL_CHARS_MAX} characters`,
    );
  }
  if (type === "reasoning" && !json.startsWith('"'))
    throw invalidRequest("a part of the type reasoning must be a text");
  return encodeJson(
    { $part: type, value: new Json(json), source: source || undefined, id: id || undefined },
    "part",
  );
}

function labelled(json: string): (Label & { value: unknown }) | undefined {
  if (!json.startsWith(MARK)) return undefined;
  const { $part: type, value, source, id } = parseJson(json) as Fields;
  return PART_TYPES.includes(type) && value !== undefined ? { type, value, source, id } : undefined;
}

/** The JSON of the elements of `parts` and of `labels` in TASK.EMIT. @internal */
export function forRequest(json: string): { json: string; label?: string } {
  const part = labelled(json);
  if (!part) return { json };
  if (part.type !== "text") return { json: '""', label: encodeJson(part, "part") };
  return {
    json: encodeJson(part.value, "part"),
    label: JSON.stringify({ source: part.source, id: part.id }),
  };
}

/** The label of an item of TASK.STREAM. @internal */
export function labelIn({ type, source, id }: Fields): Label {
  return { ...(type && { type }), ...(source && { source }), ...(id && { id }) };
}

/** The source of an agent inside others. A long path loses its beginning. @internal */
export function sourcePath(...names: (string | undefined)[]): string {
  return [...names.filter(Boolean).join("/")].slice(-LABEL_CHARS_MAX).join("");
}

/** Texts that each fit into a part. @internal */
export function* pieces(text: string): Generator<string> {
  const characters = [...text];
  for (let start = 0; start < characters.length; start += PART_CHARS_MAX) {
    yield characters.slice(start, start + PART_CHARS_MAX).join("");
  }
}

/** Return the same output in fewer parts, because a label is much longer than a token. @internal */
export function joinedTokens(parts: string[]): string[] {
  const joined: (string | { label: Label; text: string })[] = [];
  for (const json of parts) {
    const { value, ...label } = labelled(json) ?? ({} as Label & { value?: unknown });
    const last = joined.at(-1);
    if (typeof value !== "string" || !(label.type === "text" || label.type === "reasoning"))
      joined.push(json);
    else if (typeof last === "object" && JSON.stringify(last.label) === JSON.stringify(label))
      last.text += value;
    else joined.push({ label, text: value });
  }
  return joined.flatMap((each) =>
    typeof each === "string"
      ? each
      : [...pieces(each.text)].map((text) => withLabel(JSON.stringify(text), each.label)),
  );
}
