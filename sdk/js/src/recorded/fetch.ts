/**
 * Makes each HTTP request a step. The framework sees a response only when it is stored.
 *
 *     the server replies                  the row has      a replay gets
 *     2xx                                 the response     the response
 *     400, 404, 413 or 422                the response     the response, if the request is equal
 *     otherwise, or not to the end        the status       the status, if the program has gone on without a reply
 *
 * No row has a part of the request, or another header than the content type.
 */

import { invalidRequest } from "../errors.js";
import { anySignal } from "../forms/signals.js";
import { type Budget, budgetWithin, checkBudget } from "../frameworks/budget.js";
import { type Bill, isMetered, Meter } from "../frameworks/meter.js";
import { AgentOutput, type EmitTokens } from "../frameworks/output.js";
import { REFUSED_STATUSES, retryAfterMs } from "../frameworks/provider-errors.js";
import { type Mark, Recorder } from "../frameworks/recorder.js";
import type { RunningTask } from "../running-task.js";
import { Callers } from "./callers.js";
import { ReplyReader } from "./replies.js";
import { WholeRequest } from "./requests.js";

const STEP = "model";
const WITHOUT_BODY = [204, 205, 304];
const TRANSPORT_HEADERS = ["content-encoding", "content-length", "transfer-encoding"];

type Fetch = typeof globalThis.fetch;

/** The options of `recorded`. */
export interface RecordedOptions {
  /** The most that each task may use. Its caller can set a lower budget. */
  budget?: Budget;
}

/** The value of the step. It has the body as `text`, or else as `bytes`. */
interface StoredReply {
  mark?: Mark;
  status: number;
  type: string;
  text?: string;
  bytes?: string;
}

/** The error of a step whose request can get a better reply at the next try. 0 is no status. */
class Unanswered extends Error {
  override name = "Unanswered";

  constructor(
    readonly status: number,
    readonly mark?: Mark,
  ) {
    super(
      status ? `the server has replied with the status ${status}` : "the connection has failed",
    );
  }
}

/** A replay restores the fields of the error, also if a bundler has renamed its class. */
function isUnanswered(failure: unknown): failure is Unanswered {
  return failure instanceof Error && failure.name === "Unanswered";
}

/**
 * A `fetch` whose requests are steps: `new OpenAI({ fetch: recorded(fetch) })`
 *
 * Outside a worker, it works like the given one.
 */
export function recorded(fetch: Fetch = globalThis.fetch, options: RecordedOptions = {}): Fetch {
  const { budget = {}, ...others } = options;
  if (typeof fetch !== "function" || Object.keys(others).length)
    throw invalidRequest(
      "`recorded` needs a `fetch`, and can have a budget: recorded(fetch, { budget })",
    );
  checkBudget(budget);
  const send: Fetch = (...args) => fetch(...args); // a built-in `fetch` rejects another `this`
  const callers = new Callers("a request to a model");
  const recording = async (...[input, init]: Parameters<Fetch>) => {
    const isHttp = /^https?:/i.test(input instanceof Request ? input.url : String(input));
    if (!isHttp || isMetered()) return fetch(input, init);
    return callers.route(
      (task) =>
        Recorder.of(task).guard(async () =>
          new Exchange(task, send, await WholeRequest.of(input, init), budget).response(),
        ),
      () => fetch(input, init),
    );
  };
  return recording as Fetch;
}

/** One request in a task. */
class Exchange {
  readonly #recorder: Recorder;
  /** What the server has replied in this run, or why it has not. */
  #live?: { response: Response } | { error: unknown };

  constructor(
    private readonly task: RunningTask,
    private readonly fetch: Fetch,
    private readonly request: WholeRequest,
    private readonly budget: Budget,
  ) {
    this.#recorder = Recorder.of(task);
  }

  async response(): Promise<Response> {
    const { steps } = this.#recorder;
    const { line, content } = this.request;
    if (!steps.canStore) return this.#unrecorded();
    for (;;) {
      let isGivenUp = false;
      try {
        const reply = await this.#recorder.request({ name: STEP, line, content }, (key, mark) => {
          isGivenUp = steps.hasGoneOnWithout(STEP, key);
          const work = ({ signal }: { signal: AbortSignal }) => this.#send(signal, mark);
          return steps.step(STEP, key, work, { replaysErrors: true }) as Promise<StoredReply>;
        });
        return this.#onReply(reply);
      } catch (failure) {
        if (!isUnanswered(failure)) throw failure;
        if (this.#live || isGivenUp) return this.#onUnanswered(failure);
      }
    }
  }

  #onReply(reply: StoredReply): Response {
    const { status, type, text, bytes = "" } = reply;
    const isRefusal = REFUSED_STATUSES.includes(status);
    this.#recorder.onOutcome(isRefusal ? { status } : undefined);
    if (!isRefusal && this.request.model) Meter.of(this.task).hasResponse = true;
    const headers = new Headers(
      this.#liveResponse?.headers ?? (type ? { "content-type": type } : {}),
    );
    return responseWith(
      text === undefined ? Uint8Array.fromBase64(bytes) : new TextEncoder().encode(text),
      {
        status,
        headers,
      },
    );
  }

  #onUnanswered(failure: Unanswered): Response {
    const { status } = failure;
    if (!status) {
      const error =
        this.#live && "error" in this.#live ? this.#live.error : connectionError(failure.message);
      this.#recorder.onOutcome({ error, ofStep: failure });
      throw error;
    }
    const live = this.#liveResponse;
    const delayMs = retryAfterMs({ responseHeaders: live?.headers });
    this.#recorder.onOutcome({ status, ofStep: failure, retryAfterMs: delayMs });
    // The SDK repeats its retries, and need not wait between them again.
    const headers = { "content-type": "application/json", "retry-after-ms": "1" };
    const body = new TextEncoder().encode(JSON.stringify({ error: { message: failure.message } }));
    return live ?? responseWith(body, { status, headers: new Headers(headers) });
  }

  get #liveResponse(): Response | undefined {
    return this.#live && "response" in this.#live ? this.#live.response : undefined;
  }

  /** The function of the step. */
  #send(stopping: AbortSignal, mark: () => Mark): Promise<StoredReply> {
    const { url, init } = this.request;
    return this.#metered(async (onBilled) => {
      let response: Response;
      let body: Uint8Array<ArrayBuffer>;
      try {
        const signal = anySignal(stopping, init.signal ?? undefined);
        response = await this.fetch(url.href, { ...init, signal });
        body = await readWhole(response, onBilled, new AgentOutput(this.task).response());
      } catch (error) {
        this.#live = { error };
        throw new Unanswered(0, mark());
      }
      const { status, headers, ok } = response;
      this.#live = { response: responseWith(body, { status, headers: new Headers(headers) }) };
      if (!ok && !REFUSED_STATUSES.includes(status)) throw new Unanswered(status, mark());
      const reply = { status, type: headers.get("content-type") ?? "" };
      if (ok) return { ...reply, mark: mark(), ...storedBody(body) };
      const text = this.request.withoutSecrets(new TextDecoder().decode(body));
      return { ...reply, mark: { ...mark(), isRefusal: true }, text };
    });
  }

  /** Inside a step of the program, the caller gets a stream at once, and the call only counts. */
  #unrecorded(): Promise<Response> {
    const { url, init } = this.request;
    return new Promise((resolve, reject) => {
      const counting = this.#metered(async (onBilled) => {
        const response = await this.fetch(url.href, init);
        const copy = response.clone();
        if (isEventStream(response)) resolve(response);
        await readWhole(copy, onBilled);
        return response;
      });
      counting.then(resolve, reject);
    });
  }

  /** Only a request that names a model counts as a model call. */
  #metered<T>(work: (onBilled: (bill: Bill) => void) => Promise<T>): Promise<T> {
    const { model } = this.request;
    if (!model) return work(() => {});
    const budget = budgetWithin(this.budget, {}, this.task.message.headers);
    return Meter.of(this.task).call(model, budget, work);
  }
}

/** Read a body, and bill a success. Throws a connection error if a stream lacks its end marker. */
async function readWhole(
  response: Response,
  onBilled: (bill: Bill) => void,
  emit?: EmitTokens,
): Promise<Uint8Array<ArrayBuffer>> {
  const reader = new ReplyReader(emit);
  try {
    if (isEventStream(response)) return await readEvents(response, reader);
    const body = new Uint8Array(await response.arrayBuffer());
    reader.onBody(new TextDecoder().decode(body));
    return body;
  } finally {
    if (response.ok) onBilled(reader.bill);
  }
}

async function readEvents(
  response: Response,
  reader: ReplyReader,
): Promise<Uint8Array<ArrayBuffer>> {
  const chunks: Uint8Array[] = [];
  for await (const chunk of (response.body ?? []) as AsyncIterable<Uint8Array>) {
    chunks.push(chunk);
    reader.onChunk(chunk);
    if (reader.isOver) break; // a server can leave the connection open
  }
  reader.onChunk();
  if (!reader.isComplete)
    throw connectionError("the stream of the model has ended before its response was complete");
  return new Uint8Array(await new Blob(chunks as BlobPart[]).arrayBuffer());
}

function isEventStream({ ok, headers }: Response): boolean {
  return ok && Boolean(headers.get("content-type")?.includes("text/event-stream"));
}

/** SDKs know a failed connection by this form, and retry it. */
function connectionError(reason: string): TypeError {
  return new TypeError("fetch failed", { cause: new Error(reason) });
}

function storedBody(body: Uint8Array): Pick<StoredReply, "text" | "bytes"> {
  try {
    return { text: new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(body) };
  } catch {
    return { bytes: body.toBase64() };
  }
}

function responseWith(
  body: Uint8Array,
  { status, headers }: { status: number; headers: Headers },
): Response {
  for (const name of TRANSPORT_HEADERS) headers.delete(name); // the body is decoded already
  return new Response(WITHOUT_BODY.includes(status) ? null : (body as BodyInit), {
    status,
    headers,
  });
}
