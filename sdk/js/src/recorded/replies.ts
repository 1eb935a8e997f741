/**
 * Reads text, token counts and the end of a stream from the replies of providers. No IO.
 *
 * It knows four formats: Chat Completions, Responses, Anthropic's Messages, and Gemini.
 */

import type { Bill } from "../frameworks/meter.js";
import type { EmitTokens } from "../frameworks/output.js";
import type { Fields } from "../wire.js";

const LAST_EVENTS = ["message_stop", "response.completed", "response.incomplete"];

/** Follows one reply: a JSON body, or server-sent events. @internal */
export class ReplyReader {
  readonly bill: Bill = {};
  /** Whether the last event has come. Nothing of use follows it. */
  isOver = false;
  readonly #decoder = new TextDecoder();
  #line = "";
  #data: string[] = [];
  #hasEvent = false;
  #needsEnd = false; // the format has an end marker
  #hasEnd = false;
  #hasFailed = false;

  constructor(private readonly emit: EmitTokens = () => {}) {}

  /** Whether the events so far are a whole reply. Of an unknown format, any event counts. */
  get isComplete(): boolean {
    return !this.#hasFailed && (this.#needsEnd ? this.#hasEnd : this.#hasEvent);
  }

  /** Read a piece of a stream. Without one, the stream has ended. */
  onChunk(chunk?: Uint8Array): void {
    const text = chunk ? this.#decoder.decode(chunk, { stream: true }) : "\n\n";
    const lines = text.split("\n");
    lines[0] = this.#line + lines[0];
    this.#line = lines.pop() ?? "";
    for (const line of lines.map((each) => each.trimEnd())) {
      if (line.startsWith("data:")) this.#data.push(line.slice("data:".length));
      else if (!line && this.#data.length) this.#onEvent(this.#data.splice(0).join("\n").trim());
    }
  }

  /** Read a reply that is no stream. Gemini can send its events as an array. */
  onBody(body: string): void {
    for (const each of [parsed(body)].flat()) this.#readBill(Object(each));
  }

  #onEvent(data: string): void {
    const event = parsed(data);
    const { type = "", choices, candidates, error } = event;
    const [choice] = [choices ?? candidates].flat();
    this.#hasEvent = true;
    this.#needsEnd ||= Boolean(choices || candidates) || /^(message_start|response\.)/.test(type);
    this.isOver ||= data === "[DONE]" || LAST_EVENTS.includes(type);
    this.#hasEnd ||= this.isOver || Boolean(choice?.finish_reason || choice?.finishReason);
    // Some gateways report an error in the middle of a stream, and then end it as usual.
    this.#hasFailed ||= Boolean(error);
    this.#readBill(event);
    this.#readText(event, choice);
  }

  #readText({ type, delta }: Fields, choice: Fields | undefined): void {
    const parts: Fields[] = [choice?.content?.parts ?? []].flat();
    const texts = [
      choice?.delta?.content,
      delta?.text,
      type === "response.output_text.delta" && delta,
      ...parts.map((part) => !part?.thought && part?.text),
    ];
    const thoughts = [
      choice?.delta?.reasoning_content,
      delta?.thinking,
      type === "response.reasoning_summary_text.delta" && delta,
      ...parts.map((part) => part?.thought && part.text),
    ];
    for (const each of thoughts) if (each && typeof each === "string") this.emit("reasoning", each);
    for (const each of texts) if (each && typeof each === "string") this.emit("text", each);
  }

  /** A stream repeats growing counts. */
  #readBill(event: Fields): void {
    const reply: Fields = Object(event.response ?? event.message ?? event);
    const usage: Fields = Object(event.usage ?? reply.usage ?? event.usageMetadata);
    const sum = (...names: string[]) =>
      names.reduce(
        (total, name) => total + (Number.isSafeInteger(usage[name]) ? usage[name] : 0),
        0,
      );
    const { bill } = this;
    const model = reply.model ?? event.modelVersion;
    if (model && typeof model === "string") bill.model = model;
    bill.inputTokens = Math.max(
      bill.inputTokens ?? 0,
      sum("prompt_tokens"),
      sum("input_tokens", "cache_read_input_tokens", "cache_creation_input_tokens"),
      sum("promptTokenCount"),
    );
    bill.outputTokens = Math.max(
      bill.outputTokens ?? 0,
      sum("completion_tokens"),
      sum("output_tokens"),
      sum("candidatesTokenCount", "thoughtsTokenCount"),
    );
  }
}

function parsed(text: string): Fields {
  try {
    return Object(JSON.parse(text));
  } catch {
    return {};
  }
}
