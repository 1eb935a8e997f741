/** Responses, results of tools and messages as JSON. They can contain bytes, dates, URLs and more, which must keep their types. */

import { printedJson } from "../values.js";

const TYPE = "$mq9";
const NodeBuffer = Reflect.get(globalThis, "Buffer"); // browsers have none

/** @internal */
export function toStored(value: unknown): unknown {
  function replace(this: Record<string, unknown>, name: string, json: unknown): unknown {
    const original = this[name];
    if (original instanceof Uint8Array)
      return { [TYPE]: "bytes", text: original.toBase64(), kind: kindOf(original) };
    if (original instanceof ArrayBuffer)
      return { [TYPE]: "bytes", text: new Uint8Array(original).toBase64(), kind: "ArrayBuffer" };
    if (original instanceof Date) return { [TYPE]: "date", text: json };
    if (original instanceof URL) return { [TYPE]: "url", text: json };
    if (original instanceof Map) return { [TYPE]: "map", items: [...original] };
    if (original instanceof Set) return { [TYPE]: "set", items: [...original] };
    if (typeof original === "bigint") return { [TYPE]: "bigint", text: String(original) };
    return json;
  }
  return JSON.parse(JSON.stringify(value, replace) ?? "null");
}

/** The inverse of `toStored`. @internal */
export function fromStored<T>(stored: unknown): T {
  return JSON.parse(printedJson(stored), (_, value) => {
    if (value?.[TYPE] === "bytes") return bytesIn(value);
    if (value?.[TYPE] === "date") return new Date(value.text ?? Number.NaN);
    if (value?.[TYPE] === "url") return new URL(value.text);
    if (value?.[TYPE] === "map") return new Map(value.items);
    if (value?.[TYPE] === "set") return new Set(value.items);
    if (value?.[TYPE] === "bigint") return BigInt(value.text);
    return value;
  });
}

function kindOf(bytes: Uint8Array): string | undefined {
  return NodeBuffer?.isBuffer(bytes) ? "Buffer" : undefined;
}

/** Decode stored bytes. Only a Buffer encodes itself in `toString("base64")`. */
function bytesIn({ text, kind }: { text: string; kind?: string }): Uint8Array | ArrayBuffer {
  if (kind === "Buffer" && NodeBuffer) return NodeBuffer.from(text, "base64");
  return kind === "ArrayBuffer" ? Uint8Array.fromBase64(text).buffer : Uint8Array.fromBase64(text);
}
