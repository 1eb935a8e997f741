/** Texts for people that the broker stores with a task or a failed attempt. */

const REASON_BYTES_MAX = 1024;
const TRACEBACK_CHARS_MAX = 8000;
const CAUSES_MAX = 8; // they can form a circle

/** The beginning of a text, up to the size that the broker stores. It ends with a complete character. */
export function shortReason(text: string): string {
  const bytes = new Uint8Array(REASON_BYTES_MAX);
  const { written } = new TextEncoder().encodeInto(text, bytes);
  return new TextDecoder("utf-8", { ignoreBOM: true }).decode(bytes.subarray(0, written));
}

/** The text of whatever a function has thrown. Not every value has one. */
export function describe(failure: unknown): string {
  try {
    return String(failure);
  } catch {
    return "something that has no text";
  }
}

/** The stacks of an error and its causes. Of a long text, the beginning and the end. */
export function traceback(failure: unknown): string {
  const stacks: string[] = [];
  for (
    let error = failure;
    error !== undefined && stacks.length < CAUSES_MAX;
    error = Object(error).cause
  ) {
    stacks.push(describe(Object(error).stack ?? error));
  }
  const text = stacks.join("\nCaused by: ");
  const half = TRACEBACK_CHARS_MAX / 2 - 3;
  return text.length > TRACEBACK_CHARS_MAX
    ? `${text.slice(0, half)}\n...\n${text.slice(-half)}`
    : text;
}

/** The class of whatever a function has thrown. Unlike its `name`, this cannot come from a message. */
export function className(failure: unknown): string {
  return (failure instanceof Error && Object.getPrototypeOf(failure).constructor?.name) || "Error";
}

/** The places in the stack of an error, each in a new line, without its text. Empty if the two cannot be separated safely. */
export function stackFrames(failure: unknown): string {
  if (!(failure instanceof Error)) return "";
  const stack = describe(failure.stack);
  const frames = /(?:\n {4}at [^\n]*)+/.exec(stack); // only V8 has this form
  const text = stack.slice(0, frames?.index).replace(/^[^:\n]*(?:: |$)/, "");
  return frames && text === failure.message ? frames[0] : "";
}
