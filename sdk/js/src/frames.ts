/** Splits what a NATS server sends into frames. No IO. */

const LINE_FEED = 10;
const CRLF_BYTES = 2;
const LINE_BYTES_MAX = 64 * 1024; // enough for INFO with a thousand announced addresses

const decoder = new TextDecoder();

/** A message to the inbox of the client. */
export interface Reply {
  subject: string;
  replyTo: string;
  /** The header block; empty if there is none. */
  headers: string;
  data: Uint8Array;
}

/** Whether the server says that nobody has subscribed to the subject of the request. */
export function isNoResponders({ headers, data }: Reply): boolean {
  return headers.startsWith("NATS/1.0 503") && !data.length;
}

export function joined(parts: Uint8Array[], sizeBytes: number): Uint8Array<ArrayBuffer> {
  const whole = new Uint8Array(sizeBytes);
  let offset = 0;
  for (const part of parts) {
    whole.set(part, offset);
    offset += part.length;
  }
  return whole;
}

export class FrameParser {
  #parts: Uint8Array[] = []; // of an incomplete frame
  #sizeBytes = 0;
  #neededBytes = 0; // the size of this frame, if it is known

  /** The frames that are complete now: messages, and the lines of all others. */
  feed(chunk: Uint8Array): (Reply | string)[] {
    this.#parts.push(chunk);
    this.#sizeBytes += chunk.length;
    if (this.#sizeBytes < this.#neededBytes) return [];
    const data = this.#parts.length === 1 ? chunk : joined(this.#parts, this.#sizeBytes);
    const frames: (Reply | string)[] = [];
    let start = 0;
    this.#neededBytes = 0;
    for (let body = data.indexOf(LINE_FEED) + 1; body; body = data.indexOf(LINE_FEED, start) + 1) {
      const line = decoder.decode(data.subarray(start, body)).trimEnd();
      const fields = /^H?MSG .* \d+$/.test(line) && line.split(/ +/);
      const end = fields ? body + Number(fields.at(-1)) + CRLF_BYTES : body;
      if (end > data.length) {
        this.#neededBytes = end - start;
        break;
      }
      frames.push(fields ? replyFrom(fields, data.subarray(body, end - CRLF_BYTES)) : line);
      start = end;
    }
    this.#sizeBytes = data.length - start;
    this.#parts = this.#sizeBytes ? [data.subarray(start)] : [];
    if (!this.#neededBytes && this.#sizeBytes > LINE_BYTES_MAX)
      throw new Error("the server does not speak NATS");
    return frames;
  }
}

/** The fields are `MSG subject sid [reply] size`, or `HMSG subject sid [reply] header-size size`. */
function replyFrom([operation, subject = "", , ...rest]: string[], body: Uint8Array): Reply {
  rest.pop();
  const headerBytes = operation === "HMSG" ? Number(rest.pop()) : 0;
  const headers = headerBytes ? decoder.decode(body.subarray(0, headerBytes)) : "";
  return { subject, replyTo: rest[0] ?? "", headers, data: body.subarray(headerBytes) };
}
