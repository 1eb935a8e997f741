/** Content that need not fit into memory: the files that a program sends, and the forms in which it reads them. */

import { invalidRequest, payloadTooLarge } from "./errors.js";
import { loadNode } from "./files.js";
import type { Reference } from "./objects.js";
import type { CallOptions } from "./retry.js";
import { bytesOf, decodePayload, encodeJson, kindOf, TYPE } from "./values.js";
import { randomHex } from "./wire.js";

const LOAD_BYTES_MAX = 256 * 1024 * 1024; // a sender must not exhaust the memory of a reader
const READ_BYTES = 512 * 1024; // of one read from a file

/** A path or a `file:` URL, a Blob or a File, bytes, or a stream of the web or of Node.js. Browsers have no paths. */
export type FileSource =
  | string
  | URL
  | Blob
  | Uint8Array
  | ReadableStream<Uint8Array>
  | AsyncIterable<Uint8Array | string>;

interface NodeStream {
  on(event: string, listener: () => void): void;
  destroy(): void;
}

/** A file anywhere in the input or the result of a task. A received one goes to another task without a download. */
export class Attachment {
  /** The sender has chosen it, so do not use it as a path. */
  readonly name: string;
  readonly mediaType: string;
  #reference?: Reference;
  #content?: Content;

  constructor(
    readonly source: FileSource,
    options: { name?: string; mediaType?: string } = {},
  ) {
    const { name = "", type = "" }: Partial<File> = source instanceof Blob ? source : {};
    const path = source instanceof URL ? decodeURIComponent(source.pathname) : source;
    this.name = options.name ?? (typeof path === "string" ? path.replace(/^.*[\\/]/s, "") : name);
    this.mediaType = options.mediaType ?? type;
    // Otherwise the error of a stream of Node.js ends the process if it comes before the first read, which reports it too.
    (source as Partial<NodeStream>)?.on?.("error", () => {});
  }

  /** @internal */
  static received(content: Content, reference?: Reference): Attachment {
    const source = { [Symbol.asyncIterator]: () => content.chunks({}) };
    const file = new Attachment(source, {
      name: reference?.name,
      mediaType: reference?.media_type,
    });
    file.#reference = reference;
    file.#content = content;
    return file;
  }

  /** Where the broker has the file. @internal */
  get reference(): Reference | undefined {
    return this.#reference;
  }

  /** The number of bytes of a received file; 0 for others. */
  get size(): number {
    return this.#content?.size ?? 0;
  }

  /** The content as a stream; see `Message.open`. */
  open(options: CallOptions = {}): ReadableStream<Uint8Array> {
    return openContent(this.#readable(), options);
  }

  /** All bytes. A received file can have up to 256 MiB. */
  async read(options: CallOptions = {}): Promise<Uint8Array> {
    if (this.#content) return loadContent(this.#content, "read it with `open` or `save`", options);
    return new Uint8Array(await new Response(this.open(options)).arrayBuffer());
  }

  /** Write the content to a file. The path gets the complete content, or stays unchanged. */
  async save(path: string, options: CallOptions = {}): Promise<void> {
    await saveContent(this.#readable(), path, options);
  }

  #readable(): Content {
    return (
      this.#content ?? { size: 0, chunks: ({ signal }) => partsOf(this.source, READ_BYTES, signal) }
    );
  }

  /** The tag by which the class of another copy of this package is recognized too. */
  get [Symbol.toStringTag](): string {
    return "Attachment";
  }
}

/** What the function of a worker returns if its result is a file: `return new FileResult("report.pdf")`. */
export class FileResult extends Attachment {
  override get [Symbol.toStringTag](): string {
    return "FileResult";
  }
}

/** Whether the value is a file that the broker does not have. */
export function isLocalFile(value: unknown): value is Attachment {
  return ["Attachment", "FileResult"].includes(kindOf(value)) && !(value as Attachment).reference;
}

/** End a stream that the client does not read to its end. */
export function discard(source: FileSource): void {
  if (source instanceof ReadableStream)
    source.cancel().catch(() => {}); // it fails if `readAll` has the stream
  else (source as Partial<NodeStream>)?.destroy?.();
}

/** The content of a message or a result, wherever it is stored. */
export interface Content {
  size: number;
  chunks(options: CallOptions): AsyncGenerator<Uint8Array, void, void>;
}

export function inlineContent(data: Uint8Array): Content {
  return {
    size: data.length,
    async *chunks() {
      if (data.length) yield data;
    },
  };
}

/** The bytes of a result, as a message would contain them, and their type. */
export function resultContent(result: unknown): [data: Uint8Array, type: string] {
  const json = encodeJson(result, "result");
  const isText = json.startsWith('"');
  return [new TextEncoder().encode(isText ? JSON.parse(json) : json), isText ? "text" : "json"];
}

/** The inverse of `resultContent`. A file stays bytes. */
export function resultValue(data: Uint8Array, type?: string): unknown {
  return type === "json" || type === "text" ? decodePayload(data, { [TYPE]: type }) : data;
}

// --- Sending ------------------------------------------------------------------------------------------------------

/** The content in parts of `partBytes`. The last part can be shorter; empty content is one empty part. Closes the source. */
export async function* partsOf(
  source: FileSource,
  partBytes: number,
  signal?: AbortSignal,
): AsyncGenerator<Uint8Array<ArrayBuffer>, void, void> {
  let part = new Uint8Array(partBytes);
  let filled = 0;
  let isFirst = true;
  for await (const chunk of abortable(await chunksOf(source), signal)) {
    let rest = typeof chunk === "string" ? new TextEncoder().encode(chunk) : bytesOf(chunk);
    if (!rest)
      throw invalidRequest(`the stream of a file must contain bytes or text, not ${kindOf(chunk)}`);
    while (rest.length) {
      const taken: Uint8Array = rest.subarray(0, partBytes - filled);
      part.set(taken, filled);
      filled += taken.length;
      rest = rest.subarray(taken.length);
      if (filled < partBytes) break;
      yield part;
      [part, filled, isFirst] = [new Uint8Array(partBytes), 0, false];
    }
  }
  if (filled || isFirst) yield part.subarray(0, filled);
}

async function chunksOf(source: FileSource): Promise<AsyncIterable<unknown>> {
  if (typeof source === "string" || source instanceof URL) {
    const { fs } = await loadNode();
    if ((await fs.stat(source)).isDirectory())
      throw invalidRequest(`${source} is a directory, not a file`);
    return (await fs.open(source, "r")).createReadStream({ highWaterMark: READ_BYTES });
  }
  const bytes = bytesOf(source);
  if (bytes) return inlineContent(bytes).chunks({});
  if (source instanceof Blob) return readAll(source.stream());
  if (source instanceof ReadableStream) return readAll(source);
  if (Symbol.asyncIterator in Object(source)) return source as AsyncIterable<unknown>;
  throw invalidRequest(`a file is a path, a Blob, bytes or a stream, not ${kindOf(source)}`);
}

/** Yield the same chunks, but a source that delivers nothing does not delay a cancellation. */
async function* abortable(
  chunks: AsyncIterable<unknown>,
  signal?: AbortSignal,
): AsyncGenerator<unknown, void, void> {
  const iterator = chunks[Symbol.asyncIterator]();
  let interrupt: (reason: unknown) => void = () => {};
  const onAbort = () => interrupt(signal?.reason);
  signal?.addEventListener("abort", onAbort);
  try {
    for (;;) {
      const next = await new Promise<IteratorResult<unknown>>((resolve, reject) => {
        interrupt = reject;
        Promise.resolve(iterator.next()).then(resolve, reject);
        signal?.throwIfAborted(); // after `next`, because an iterator that has not begun does not close its source
      });
      if (next.done) return;
      yield next.value;
    }
  } finally {
    signal?.removeEventListener("abort", onAbort);
    Promise.resolve(iterator.return?.()).catch(() => {}); // it ends only after a running `next`
  }
}

/** Yield the chunks of a stream. Not all browsers can use `for await` with a stream. */
async function* readAll(
  stream: ReadableStream<Uint8Array>,
): AsyncGenerator<Uint8Array, void, void> {
  const reader = stream.getReader();
  try {
    for (let next = await reader.read(); !next.done; next = await reader.read()) yield next.value;
  } finally {
    reader.cancel().catch(() => {}); // `read` has reported the error of a broken stream
  }
}

// --- Reading ------------------------------------------------------------------------------------------------------

/** A stream that requests nothing before the program reads it. */
export function openContent(content: Content, options: CallOptions): ReadableStream<Uint8Array> {
  const chunks = content.chunks(options);
  const pull = async (controller: ReadableStreamDefaultController<Uint8Array>) => {
    const next = await chunks.next();
    if (next.done) controller.close();
    else controller.enqueue(next.value);
  };
  const cancel = async () => {
    await chunks.return();
  };
  return new ReadableStream<Uint8Array>({ pull, cancel }, { highWaterMark: 0 });
}

/** All bytes. Above LOAD_BYTES_MAX, throws PAYLOAD_TOO_LARGE with the `advice`. */
export async function loadContent(
  content: Content,
  advice: string,
  options: CallOptions,
): Promise<Uint8Array> {
  if (content.size > LOAD_BYTES_MAX) {
    throw payloadTooLarge(
      `the content has ${content.size} bytes, and the client loads up to ${LOAD_BYTES_MAX}; ${advice}`,
    );
  }
  const data = new Uint8Array(content.size);
  let filled = 0;
  for await (const chunk of content.chunks(options)) {
    data.set(chunk, filled);
    filled += chunk.length;
  }
  return data;
}

/** Write a temporary file, and rename it. So the path never has a part of the content, or corrupt content. */
export async function saveContent(
  content: Content,
  path: string,
  options: CallOptions,
): Promise<void> {
  const node = await loadNode();
  const temporary = node.path.join(node.path.dirname(path), `.mq9-${randomHex(8)}.tmp`);
  const file = await node.fs.open(temporary, "wx").catch((failure: Error) => {
    failure.message = failure.message.replace(temporary, () => path); // the program does not know the temporary name
    throw failure;
  });
  try {
    try {
      await file.writeFile(content.chunks(options));
      await file.sync(); // the program may acknowledge the message next, and the broker then removes the content
    } finally {
      await file.close();
    }
    await node.fs.rename(temporary, path);
  } catch (failure) {
    await node.fs.rm(temporary, { force: true });
    throw failure;
  }
}
