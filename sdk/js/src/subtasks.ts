/**
 * Submits the children of one run, and waits for them.
 *
 * The broker knows a child by its address and a *key*, so a later run finds it again:
 *
 *     the call has    the key is
 *     `name`          the name, and a number that a row reserves for this call before the child starts
 *     `msgId`         this text
 *     neither         a hash of the payload, with a count of equal calls
 *
 * The description of a Capability stands for the address. A refusal is stored like a failure, so a replay takes the same branch.
 */

import { Parcel, type Stored } from "./attachments.js";
import { invalidRequest, Mq9Error, RequestError, TaskFailed, UnavailableError } from "./errors.js";
import { taskFailure } from "./failures.js";
import { anySignal, ownSignal } from "./forms/signals.js";
import { checkName, hash, inputJson } from "./history.js";
import { KEY_BYTES_MAX } from "./limits.js";
import { type Address, Capability, type Payload, publicAddress } from "./message.js";
import type { Call, CallFields } from "./replay/calls.js";
import { Mismatch, recordOf } from "./replay/calls.js";
import { type Began, newRow, type Recorded, type Row } from "./replay/journal.js";
import { lastRowOf, type ReplayOptions } from "./replay/machine.js";
import { tokenFor } from "./replay/repairs.js";
import { candidateFields, capabilityHeaders, recipientName, selectionOf } from "./routing.js";
import type { Run, StepScope } from "./run.js";
import { checkSealOptions, newHead, newId } from "./sealing.js";
import { type Child, Subtask } from "./subtask.js";
import { submitted, type Task } from "./task.js";
import { SendTrace } from "./tracing/message-spans.js";
import { endSpan, errorTypeOf } from "./tracing/opentelemetry.js";
import { callersParent } from "./tracing/task-spans.js";
import type { Parent } from "./tracing/trace-context.js";
import { digestedPayload, parseJson, TYPE } from "./values.js";
import { pause } from "./waits.js";
import {
  type Encoded,
  encodeMessage,
  errorIn,
  type Fields,
  type SendOptions,
  sendHeaders,
  sendItem,
} from "./wire.js";

const FIRST_CHECK_MS = 50; // most parents have ended before they would ask whether their children are blocked
const CHECK_MS_MAX = 1000;

/** The options of `RunningTask.submit` and `call`. */
export interface SubtaskOptions extends SendOptions {
  /** With a name, a later run finds the subtask although the payload has changed, and the parent waits without a worker. */
  name?: string;
}

/** The worker of a parent. */
export interface Place extends ReplayOptions {
  /** Provides another worker, for example for a subtask in the same mailbox. */
  giveUp(): void;
  /** Whether the parent keeps its place while its subtasks are blocked. */
  isLimited: boolean;
  /** Whether it keeps suspended runs: see parked-runs.ts. */
  mayPark?: boolean;
  /** Whether parts of live output wait to share a request. */
  batchesOutput?: boolean;
}

/** One call of `submit`. */
interface Submission {
  to: Address | Capability;
  parcel: Parcel;
  options: SubtaskOptions;
  step?: StepScope;
  /** That of the call, and of the forms around it. */
  signal?: AbortSignal;
  content?: Content;
  traceParent?: Parent;
  /** The journal has no earlier run that has made this call. */
  isNew: boolean;
}

/** A payload whose files are stored. */
interface Content {
  message: Encoded;
  /** What names the payload in the key of the child, and in the journal. */
  digest: string;
  rowDigest: string;
}

function contentOf({ to, options }: Submission, stored: Stored): Content {
  const [raw, headers] = encodeMessage(stored.value, {
    ...sendHeaders({ ...options, msgId: undefined }),
    ...stored.headers,
  });
  Object.assign(headers, capabilityHeaders(to, options));
  const content = stored.identity ?? digestedPayload(stored.value, raw);
  return {
    message: [raw, headers],
    digest: hash(content).slice(0, 32),
    rowDigest: hash(`${headers[TYPE] ?? ""}\n`, content).slice(0, 32),
  };
}

export class Subtasks {
  readonly #keys = new Set<string>(); // with their addresses
  readonly #waits = new Set<AbortController>(); // one for each call: Node.js warns if a signal has more than ten listeners
  #lastNumber: number;
  #isWatching = false;
  #endedBy?: Error;

  constructor(
    private readonly run: Run,
    private readonly place: Place,
  ) {
    this.#lastNumber = run.store.rows.reduce(
      (last, row) => (row.kind === "subtask" ? Math.max(last, row.ref) : last),
      0,
    );
  }

  /** Start a child, or find it. */
  async submit(to: Address | Capability, payload: Payload, options: SubtaskOptions): Promise<Task> {
    const { run } = this;
    const { name, msgId, sealFor } = options;
    if (!run.link.current.task)
      throw new TaskFailed(
        "there can be no subtask, because the message was not sent with `submit`",
      );
    if (name !== undefined) checkName(name, "submit");
    checkSealOptions(options, "sealFor");
    capabilityHeaders(to, options); // wrong options must not cost a row
    if (name && msgId) throw invalidRequest("a subtask has either a `name` or a `msgId`");
    if (sealFor && !msgId && !name) {
      throw invalidRequest(
        "a subtask with `sealFor` needs a `name` or a `msgId`: a hash would tell the broker about its content",
      );
    }
    const parcel = new Parcel(
      payload instanceof Blob ? await payload.arrayBuffer() : payload,
      "payload",
    );
    options.signal?.throwIfAborted();
    const submission: Submission = {
      to,
      parcel,
      options,
      step: run.step,
      signal: run.signalFor(options.signal),
      isNew: Boolean(run.step),
      traceParent: callersParent(run.link),
    };
    if (run.step) return new Subtask(run, await run.waits.work(() => this.#send(submission)));
    if (!parcel.hasFiles)
      submission.content = contentOf(submission, { value: parcel.value, headers: {} });
    const fields = name
      ? this.#named(name, to, sealFor ? null : payload)
      : this.#unnamed(submission, submission.content ?? (await this.#upload(submission)));
    const child = await this.#perform(fields, submission);
    if (!child.id) return this.#throwRefusal(child);
    try {
      return new Subtask(run, child, name);
    } catch (failure) {
      run.link.needsRecipients = true;
      return run.rethrow(failure); // the id of a recorded child names the key of its agent
    }
  }

  /** A sealed payload is null, because a hash would let the broker guess it. */
  #named(name: string, to: Address | Capability, payload: Payload): CallFields {
    const { run } = this;
    const address = recipientName(to) + selectionOf(to);
    const json = inputJson(payload, "payload");
    run.becomeDurable();
    return {
      ...run.describe("subtask", name, `${inputJson(address)},${json}`),
      ...(payload === null
        ? { unseen: {} }
        : { args: run.argumentDigests({ payload: parseJson(json), address }) }),
      placed: true,
    };
  }

  #unnamed({ to, parcel, options: { msgId } }: Submission, content: Content): CallFields {
    const { run } = this;
    const address = selectionOf(to);
    const fields = run.describe(
      "subtask",
      recipientName(to),
      (msgId || content.rowDigest) + address,
    );
    // Like a scope, an id tells the subtask from all that have another one.
    if (msgId) return { ...fields, exact: true, scope: run.numberFor(`msg_id\n${msgId}`) };
    const payload = parcel.hasFiles ? content.rowDigest : parseJson(inputJson(parcel.value));
    const args = run.argumentDigests({ payload, address });
    const child = content.digest + address + (run.form ? `.${fields.input}` : "");
    return { ...fields, exact: true, args, child };
  }

  /** Children start before their turn, so that many of them need one round trip. */
  #perform(fields: CallFields, submission: Submission): Promise<Child> {
    const { run } = this;
    let child: Promise<Child> | undefined;
    const open = (call: Call) => {
      child ??= run.waits.work(() => this.#findOrStart(call, submission));
      child.catch(() => {}); // `outcome` reports it
      return child;
    };
    return run.perform(fields, {
      onCalled: (call) => call.record?.ended && open(call),
      execute: async (call) => {
        submission.isNew = true;
        if (call.placed) await run.beginNewWork();
        await run.end(call, call.placed ? this.#reservation(recordOf(call).began) : undefined);
        if (run.replay.open.has(call)) void open(call); // unless a form has canceled it
      },
      outcome: open,
    });
  }

  /** The row that reserves a number for a subtask. In a journal of format 1, ids can repeat. */
  #reservation(began: Began): Row {
    this.#lastNumber = Math.max(this.#lastNumber + 1, began.id);
    return newRow("subtask", began, { ref: this.#lastNumber });
  }

  async #findOrStart(submit: Call, submission: Submission): Promise<Child> {
    const { run } = this;
    const record = recordOf(submit);
    const [row] = record.rows;
    const { name, key } = record.began;
    if (row) await run.value(row); // checks the seal
    const call: CallFields = {
      kind: "result",
      name,
      input: row ? String(row.ref) : key,
      keyed: true,
    };
    for (const { ended, dropped, rows } of run.replay.matcher.index.keyed(call)) {
      if (!ended || dropped) continue;
      const { id } = await run.value(rows.at(-1) as Row);
      if (id !== undefined) return { id, call };
    }
    if (run.isReadOnly) return { id: `${run.link.address}/unknown`, call }; // the function may need nothing but the object
    const isRecordedPayload = [submit.input, submit.plain].includes(record.input);
    if (submit.child && !record.began.child && !isRecordedPayload) {
      const detail = "an earlier release has started this subtask, and only its payload finds it";
      return run.pause(new Mismatch("changed", record, submit, detail, tokenFor(submit, record)));
    }
    try {
      return { ...(await this.#send(submission, record)), call };
    } catch (failure) {
      if (!(failure instanceof Mq9Error) || run.link.stoppedBy) throw failure;
      if (failure instanceof UnavailableError) throw failure; // the broker has not refused anything
      if (run.link.missingKeyIn(failure)) run.rethrow(failure);
      return { id: "", call, refusal: failure };
    }
  }

  /** The refusal is the result of the child. */
  #throwRefusal({ call: fields, refusal }: Child): Promise<never> {
    const { run } = this;
    return run.perform(fields as CallFields, {
      async execute(call) {
        const { code, text, candidates } = refusal as Mq9Error;
        const value = {
          id: "",
          state: "failed",
          reason: text,
          ...(candidates && candidateFields(candidates)),
        };
        await run.end(call, newRow("result", recordOf(call).began, { value, error: code }), {
          final: code === "NO_AGENT",
        });
      },
      async outcome(call) {
        const row = lastRowOf(call);
        const value = await run.value(row);
        const failure = refusal ?? errorIn({ ...value, code: row.error, error: value.reason });
        if (row.error === "NO_AGENT") run.link.makeFinal(failure);
        throw failure;
      },
    });
  }

  async #upload(submission: Submission): Promise<Content> {
    const { link, waits } = this.run;
    const { to, parcel, options } = submission;
    if (link.isCheck) await this.run.halt();
    if (parcel.hasFiles && link.wouldLeak(options))
      throw link.plainRefusal(Boolean(submission.step));
    const store = async () => {
      if (this.#needsPeer(to)) await this.#waitForPeer(submission);
      return link.client.storeFiles(
        to instanceof Capability ? link.address : to,
        parcel,
        options,
        link,
      );
    };
    submission.content = contentOf(submission, await waits.work(store));
    return submission.content;
  }

  /** Inside a step, there is no record. */
  async #send(submission: Submission, record?: Recorded): Promise<Child> {
    const { client } = this.run.link;
    const { to, options, step } = submission;
    const {
      message: [raw, headers],
      digest,
    } = submission.content ?? (await this.#upload(submission));
    if (this.#needsPeer(to)) await this.#waitForPeer(submission);
    const [row] = record?.rows ?? [];
    const used = step?.subtasks ?? this.#keys;
    const start = async (target: string | Capability) => {
      const address = recipientName(target);
      // The record finds its child also if the payload or the scope has changed.
      const given = record?.began.child || (options.name ?? digest) + selectionOf(to);
      const stem = this.#stem(given, step);
      let number = Number(record?.began.key.split(".")[1] ?? 1);
      while (used.has(`${address} ${stem}.${number}`)) number += 1;
      const key = row ? `${row.name}.${row.ref}` : options.msgId || `${stem}.${number}`;
      // After a retry from a step, a child is new unless the task has kept the row of its submission.
      const round = row?.round ?? this.run.store.round;
      if (!row) used.add(`${address} ${key}`);
      try {
        return await client.withSession(headers, options, () =>
          this.#start(target, round ? `${key}.r${round}` : key, [raw, { ...headers }], submission),
        );
      } catch (failure) {
        used.delete(`${address} ${key}`); // the same call must have the same key
        throw failure;
      }
    };
    // The address of a name, also that of the session, needs a request of its own.
    return this.run.link.outlastOutage(() => {
      return to instanceof Capability
        ? start(to)
        : client.names.use(String(to), { timeoutMs: options.timeoutMs }, start);
    });
  }

  #needsPeer(to: Address | Capability): boolean {
    return !(to instanceof Capability) && this.run.link.client.names.needsPeer(String(to));
  }

  /**
   * Wait until the broker knows the address of a name in another cluster. A message can leave with
   * the name during an outage, but the address of a subtask must never change.
   */
  async #waitForPeer({ to, signal }: Submission): Promise<void> {
    const { link } = this.run;
    const fields = { name: String(to), wait: true };
    try {
      await link.repeat(() => link.client.command("AGENT.RESOLVE", [], fields, { signal }));
    } catch (failure) {
      // The submission gets the better error.
      if (!(failure instanceof RequestError) || link.stoppedBy) throw failure;
    }
  }

  /** A step that is skipped must not change the counts of other calls. Neither must a snapshot. */
  #stem(given: string, step?: StepScope): string {
    const { floor } = this.run;
    if (step) return `${step.key}.${given}`;
    return floor ? `${given}.${floor}` : given;
  }

  async #start(
    to: string | Capability,
    given: string,
    [raw, headers]: Encoded,
    { options, traceParent, isNew, step }: Submission,
  ): Promise<Child> {
    const { link } = this.run;
    const { client } = link;
    const { msgId, sealFor, timeoutMs } = options;
    const address = to instanceof Capability ? "" : to;
    let key = given;
    if (key !== msgId && new TextEncoder().encode(key).length > KEY_BYTES_MAX) key = hash(key);
    const isOwn = link.address === publicAddress(address);
    if (isOwn && !options.priority) headers["mq9-priority"] ??= "urgent"; // begun work ends before new work begins
    if (options.priority === "normal") headers["mq9-priority"] ??= "normal"; // or it could inherit one
    const head = newHead("message", address, newId(`${link.current.task}/${key}`));
    head.root = link.root ?? (link.seal && `${link.seal.id} ${link.seal.agent}`);
    // If the child exists, the broker has had this text before.
    if (link.wouldLeak(options) && !(await this.#exists(key)))
      throw link.plainRefusal(Boolean(step));
    if (sealFor && !client.sealer.knows(sealFor) && (await this.#exists(key)))
      link.needsRecipients = true; // An error would select a fallback beside the running child.
    const trace = SendTrace.begin(address, headers, traceParent, { isRepeated: !isNew });
    const message: Encoded = [raw, trace?.addTo(headers) ?? headers];
    const reply = await this.#traced(trace, address, async () => {
      const sent = sealFor ? await client.sealer.sealMessage(sealFor, head, message) : message;
      return link.command("TASK.SUBMIT", { key, sends: [sendItem(address, sent)] }, { timeoutMs });
    });
    if (isOwn || reply.mail_address === link.address) this.place.giveUp();
    else if (!this.place.isLimited && !this.#isWatching)
      this.#giveUpPlaceWhenBlocked().catch(() => {}); // then the run ends too
    const { id } = submitted(client, address, { ...reply, sealed_id: head.id }, sealFor);
    return { id, node: reply.node, isKnown: reply.duplicate };
  }

  /** Whether an earlier run has started the child with this key. */
  async #exists(key: string): Promise<boolean> {
    const { link } = this.run;
    let after: string | undefined;
    do {
      const page = await link.read("TASK.TREE", link.name, { after });
      for (const node of page.tasks) if (node.key === key && !node.parent) return true;
      after = page.next;
    } while (after);
    return false;
  }

  /**
   * End the span of a submission with its reply.
   *
   * Without a journal, only the broker knows that an earlier run has started the child. Then the
   * span is never ended, and so not exported. But after a reconnect, the duplicate can be a retry
   * of this very request, whose span is the parent of the child.
   */
  async #traced(
    trace: SendTrace | undefined,
    address: string,
    submit: () => Promise<Fields>,
  ): Promise<Fields> {
    const { client, current } = this.run.link;
    const { generation } = client;
    try {
      const reply = await submit();
      const isRepeated = reply.duplicate && current.attempt > 1 && client.generation === generation;
      trace?.onReply(address, reply);
      if (!isRepeated) endSpan(trace?.span);
      return reply;
    } catch (failure) {
      endSpan(trace?.span, errorTypeOf(failure));
      throw failure;
    }
  }

  /** A run that cannot end while it waits must not stop its agent, for example while a child waits for a person. */
  #giveUpPlaceWhenBlocked(): Promise<void> {
    const { link, waits } = this.run;
    this.#isWatching = true;
    return this.#untilEnd(async (signal) => {
      for (let pauseMs = FIRST_CHECK_MS; ; pauseMs = Math.min(2 * pauseMs, CHECK_MS_MAX)) {
        await pause(pauseMs, signal);
        if (!waits.canEnd && (await link.readQueue()).blocked) break;
      }
      if (!signal.aborted) this.place.giveUp();
    });
  }

  /**
   * Wait for the result of a child with `read`. Its state must not become that of the parent: `rejected` would move the parent
   * to another agent.
   */
  async result(
    to: Address | Capability,
    read: (signal: AbortSignal) => Promise<unknown>,
    signal?: AbortSignal,
  ): Promise<unknown> {
    try {
      return await this.#untilEnd((ended) => read(signal ? anySignal(signal, ended) : ended));
    } catch (failure) {
      if (!(failure instanceof TaskFailed)) throw failure;
      const own = taskFailure(
        `subtask of ${recipientName(to)} is ${failure.state}: ${failure.reason}`,
        { isDeliberate: failure.isDeliberate },
      );
      own.cause = failure;
      throw own;
    }
  }

  async #untilEnd<T>(call: (signal: AbortSignal) => Promise<T>): Promise<T> {
    if (this.#endedBy) throw this.#endedBy;
    const wait = new AbortController();
    this.#waits.add(wait);
    try {
      return await call(ownSignal(wait.signal));
    } finally {
      this.#waits.delete(wait);
    }
  }

  /** The run needs no more results. */
  end(reason: Error): void {
    this.#endedBy ??= reason;
    for (const wait of this.#waits) wait.abort(reason);
  }
}
