/** The transport for `useChat`. It runs in the page, talks to `chatHandler`, and needs no other code of the client. */

import type { ChatRequestOptions, ChatTransport, UIMessage, UIMessageChunk } from "ai";
import { type ChatRequest, REPLY } from "./protocol.js";

const RETRY_DELAYS_MS = [250, 500, 1000, 2000, 4000, 8000, 15_000, 30_000];
const RECONNECT_MS = 1000;
const RETRIED_STATUSES = [502, 503, 504];
const LAST_CHUNKS = ["finish", "abort", "error"];

export interface Mq9ChatTransportOptions {
  /** The URL of `chatHandler`; `/api/chat` by default. */
  api?: string;
  headers?: HeadersInit | (() => HeadersInit | Promise<HeadersInit>);
  /** Goes with each message to the handler's `input`, merged with the `body` of `sendMessage`. */
  body?: object | (() => object | Promise<object>);
  credentials?: RequestCredentials;
  fetch?: typeof fetch;
  /** With false, only `transport.stop` cancels a task, and not the `stop` of `useChat`, which an unmount also calls. */
  stopOnAbort?: boolean;
}

type Call = Pick<ChatRequestOptions, "headers"> & { chatId: string; abortSignal?: AbortSignal };
type Chunks = AsyncGenerator<UIMessageChunk>;

/** The server has refused a request, so a repetition would not help. */
class Refused extends Error {}

// By chat: how often it has reconnected. This is outside the class, because a component can make a transport in each render.
const reconnects = new Map<string, number>();

/** For `sendAutomaticallyWhen`: whether the user has answered a question of the agent. */
export function hasAnswers({ messages }: { messages: UIMessage[] }): boolean {
  return answersIn(messages.at(-1)).length > 0;
}

/** `useChat({ id, transport: new Mq9ChatTransport(), resume: true, sendAutomaticallyWhen: hasAnswers })` */
export class Mq9ChatTransport<Message extends UIMessage = UIMessage>
  implements ChatTransport<Message>
{
  readonly resumeStreamIsReplay = true;

  constructor(private readonly options: Mq9ChatTransportOptions = {}) {}

  /** The earlier messages of a chat, for the option `messages` of `useChat`. */
  history(chatId: string): Promise<Message[]> {
    return this.#json({ chatId }, { action: "history" });
  }

  /** Stop the open turn. The `stop` of `useChat` does this too, but not while the turn waits for an answer. */
  async stop(chatId: string): Promise<void> {
    const turn = await this.#json<string | null>({ chatId }, { action: "current" });
    if (turn) await this.#json({ chatId }, { action: "stop", turn });
  }

  async sendMessages(
    call: Parameters<ChatTransport<Message>["sendMessages"]>[0],
  ): Promise<ReadableStream<UIMessageChunk>> {
    const { messages, messageId, trigger } = call;
    const message = messages.find((each) => each.id === messageId) ?? messages.at(-1);
    if (message?.role === "assistant") {
      const turn = message.id.slice(REPLY.length);
      return this.#stream(call, turn, this.#answer(call, turn, message));
    }
    const isRetry = trigger === "regenerate-message";
    if (!message || (messageId && !isRetry))
      throw new Error("a conversation is append-only: send a new message");
    const { body: given } = this.options;
    const body = { ...(typeof given === "function" ? await given() : given), ...call.body };
    await this.#json(call, { action: isRetry ? "retry" : "send", message, body });
    return this.#stream(call, message.id, this.#follow(call, message.id));
  }

  async reconnectToStream(call: Call): Promise<ReadableStream<UIMessageChunk> | null> {
    reconnects.set(call.chatId, (reconnects.get(call.chatId) ?? 0) + 1);
    const turn = await this.#json<string | null>(call, { action: "current" });
    return turn && !call.abortSignal?.aborted
      ? this.#stream(call, turn, this.#follow(call, turn))
      : null;
  }

  /** The SDK also aborts a stream to replace it, and then reconnects at once. */
  #stream(call: Call, turn: string, chunks: Chunks): ReadableStream<UIMessageChunk> {
    const stop = () => {
      const before = reconnects.get(call.chatId);
      queueMicrotask(() => {
        if (this.options.stopOnAbort === false || reconnects.get(call.chatId) !== before) return;
        this.#json(call, { action: "stop", turn }).catch((failure) =>
          console.error("the agent was not stopped:", failure),
        );
      });
    };
    if (call.abortSignal?.aborted) stop();
    else call.abortSignal?.addEventListener("abort", stop);
    return new ReadableStream({
      async pull(controller) {
        const { done, value } = await chunks.next();
        if (done) controller.close();
        else controller.enqueue(value);
      },
    });
  }

  /**
   * Send the answers in a message. After an answer that does not fit, the page gets the question
   * again, and then the error.
   */
  async *#answer(call: Call, turn: string, message: UIMessage): Chunks {
    const answered: string[] = [];
    let refusal: Refused | undefined;
    for (const each of answersIn(message)) {
      try {
        await this.#json(call, { action: "answer", turn, ...each });
        answered.push(each.question);
      } catch (failure) {
        if (!(failure instanceof Refused)) throw failure;
        refusal = failure;
      }
    }
    yield* this.#follow(call, turn, answered);
    if (refusal) yield { type: "error", errorText: refusal.message };
  }

  /** Each connection has the whole reply, so a broken one needs no cursor. */
  async *#follow(call: Call, turn: string, answered?: string[]): Chunks {
    for (;;) {
      for await (const chunk of chunksIn(
        await this.#post(call, { action: "follow", turn, answered }, call.abortSignal),
      )) {
        yield chunk;
        if (LAST_CHUNKS.includes(chunk.type)) return;
      }
      call.abortSignal?.throwIfAborted();
      await sleep(RECONNECT_MS);
    }
  }

  /** An abort does not end such a request, because the page must know what there is to stop. */
  async #json<T>(call: Call, request: ChatRequest): Promise<T> {
    return (await this.#post(call, request)).json();
  }

  async #post(call: Call, request: ChatRequest, signal?: AbortSignal): Promise<Response> {
    for (const delayMs of RETRY_DELAYS_MS) {
      try {
        return await this.#postOnce(call, request, signal);
      } catch (failure) {
        if (failure instanceof Refused || signal?.aborted) throw failure;
      }
      await sleep(delayMs);
    }
    return this.#postOnce(call, request, signal);
  }

  async #postOnce(call: Call, request: ChatRequest, signal?: AbortSignal): Promise<Response> {
    const {
      api = "/api/chat",
      headers: given,
      credentials,
      fetch = globalThis.fetch,
    } = this.options;
    const headers = new Headers(typeof given === "function" ? await given() : given);
    for (const [name, value] of new Headers(call.headers)) headers.set(name, value);
    headers.set("Content-Type", "application/json");
    const body = JSON.stringify({ id: call.chatId, ...request });
    const keepalive = request.action === "stop"; // the user may leave the page
    const response = await fetch(api, {
      method: "POST",
      headers,
      credentials,
      body,
      signal,
      keepalive,
    });
    const isPage = response.headers.get("Content-Type")?.startsWith("text/html"); // for example that of a login
    if (response.ok && !isPage) return response;
    const text =
      (!isPage && (await response.text())) ||
      `${api} has replied with a page, and the status ${response.status}`;
    throw RETRIED_STATUSES.includes(response.status) ? new Error(text) : new Refused(text);
  }
}

function answersIn(message?: UIMessage): { question: string; answer: unknown }[] {
  return (message?.parts ?? []).flatMap((part) => {
    if (!("toolCallId" in part)) return [];
    const question = part.toolMetadata?.question;
    if (typeof question !== "string") return [];
    if (part.state === "approval-responded") return { question, answer: part.approval.approved };
    if (part.state === "output-available") return { question, answer: part.output };
    return part.state === "output-error" ? { question, answer: { error: part.errorText } } : [];
  });
}

/** Ends without an error if the connection breaks. */
async function* chunksIn(response: Response): Chunks {
  const reader = response.body?.pipeThrough(new TextDecoderStream()).getReader();
  for (let rest = ""; ;) {
    const read = await reader?.read().catch(() => undefined);
    if (!read || read.done) return;
    const lines = (rest + read.value).split("\n");
    rest = lines.pop() ?? "";
    for (const line of lines)
      if (line.startsWith("data:")) yield JSON.parse(line.slice("data:".length));
  }
}

function sleep(delayMs: number): Promise<void> {
  return new Promise((resolve) => setTimeout(resolve, delayMs));
}
