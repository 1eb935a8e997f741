/**
 * What a function can call while it processes a message, and what its worker calls before and after it.
 *
 * After a crash, a question or a long wait, any worker runs the function again from its first line, with the same input. Each call
 * then returns what it has returned before. This file has the interface; the others each have one job:
 *
 *     replay/, dispatcher.ts          which outcome a call gets, and when
 *     journal-writer.ts               the rows, which step-store.ts encodes
 *     steps.ts, sleeps.ts, task-signals.ts, asking.ts, subtasks.ts, sends.ts, cleanup.ts       one kind of call each
 *     forms/                          fan-out, timeout, approval, clock, ids and random numbers
 *     waits.ts, run-end.ts            when and how a run ends
 *     snapshots.ts, task-link.ts      the snapshot, and the requests
 *
 * **A sealed task** has a sealed first message. Its events, parts and result are sealed for the caller, and its snapshot and rows
 * for this agent.
 */

import type { Answered } from "./answer-records.js";
import { ask } from "./asking.js";
import { addCleanup, CLEANUP_OF, cleanUp, missingCleanups } from "./cleanup.js";
import type { CommandClient } from "./commands.js";
import { runFunction, type Scope, scopeOf } from "./context.js";
import { pauseTask } from "./differences.js";
import {
  DeliveryLost,
  invalidRequest,
  isError,
  Mq9Error,
  RetryLater,
  TaskEnded,
  type TaskFailed,
} from "./errors.js";
import { errorChain, hasCode, taskFailure } from "./failures.js";
import { type ApproveOptions, approve } from "./forms/approval.js";
import { FanOut } from "./forms/fan-out.js";
import { type FanOutOptions, type ItemFunction, planFanOut } from "./forms/fan-out-plan.js";
import { reportNativeTimeouts } from "./forms/native-timeouts.js";
import { recordedGenerator, recordedTime, recordedUuid } from "./forms/recorded-values.js";
import { branch } from "./forms/scopes.js";
import { Timeout, type TimeoutBlock } from "./forms/timeout.js";
import { checkName } from "./history.js";
import { Branches, untraced } from "./inspection/branches.js";
import { type Label, withLabel } from "./labels.js";
import { type Lease, nowS } from "./leases.js";
import { PartSender } from "./live-output.js";
import type { Address, Capability, Message, Payload } from "./message.js";
import { asFirstSeen, markNumbers } from "./older-numbers.js";
import type { AskOptions } from "./questions.js";
import { endReadOnlyRun, openReadOnlyRun } from "./read-only-run.js";
import { describe, shortReason } from "./reason.js";
import { type RelayOptions, relay } from "./relay.js";
import type { Mismatch } from "./replay/calls.js";
import type { Row } from "./replay/journal.js";
import { Closed } from "./retry.js";
import { Run } from "./run.js";
import { earlyFailure, onReturned, onThrown } from "./run-end.js";
import { RunOutput, Source } from "./run-output.js";
import { checkSchema, InvalidValue, type WithSchema } from "./schemas.js";
import { newSend, type Send, type SendItems, SentRows, sendItems } from "./sends.js";
import { sleep } from "./sleeps.js";
import { isSame, loadSnapshot, Snapshot } from "./snapshots.js";
import { StepStore } from "./step-store.js";
import {
  type KeyedOptions,
  planStep,
  Step,
  type StepFunction,
  type StepOptions,
  type StepPlan,
  type StepResult,
} from "./steps.js";
import { type Place, type SubtaskOptions, Subtasks } from "./subtasks.js";
import { GENERATION_MAX, type Task, WAIT_MS } from "./task.js";
import { TaskLink } from "./task-link.js";
import { storeResult } from "./task-results.js";
import { Signals, type WaitForOptions } from "./task-signals.js";
import type { Parent } from "./tracing/trace-context.js";
import { freeFields, rowsToFree } from "./trimming.js";
import { modelCall, type Tokens } from "./usage.js";
import { encodeJson, jsonCopy, storedCopy, type Untyped } from "./values.js";
import { Suspended, type Wait, Waits, waitFields } from "./waits.js";
import { type Fields, header, type SendOptions } from "./wire.js";
import type { WorkFunction } from "./workers.js";

const PARK_ROWS_MIN = 50; // the broker then prefers the same worker
const FINISH_MS = 60_000; // after an error in one branch, the steps of the others have this time to end and to be stored

/**
 * One run of a function for a message. If the message belongs to no task, it has no caller and cannot wait, and `step` and `save`
 * store nothing.
 */
export class RunningTask {
  /** The id of the task, or "". */
  readonly id: string;
  /** The first message of the task. */
  message: Message;
  /** @internal */
  isLoaded = false;
  /** When the time limit of the attempt ends, by `nowS`. @internal */
  limitEndS = Number.POSITIVE_INFINITY;
  /** Whether the worker must return the message, so that another one continues. @internal */
  isHandedOver = false;
  readonly #link: TaskLink;
  readonly #place: Place;
  readonly #cleanupOf?: string;
  readonly #cleanups: StepPlan[] = [];
  readonly #calls = new Set<Promise<unknown>>(); // that still run, without steps
  #snapshot: unknown;
  readonly #branches = new Branches();
  #stored = new Snapshot();
  #sends: Send[] = [];
  #usesSignal = false;
  #hasFramework = false; // its open streams look like I/O
  #waiting?: { resolve(result: unknown): void; reject(failure: unknown): void }; // the worker can continue without the function
  // Most functions need none of these:
  #output?: RunOutput;
  #run?: Run;
  #sent?: SentRows;
  #signals?: Signals;
  #subtasks?: Subtasks;

  /** `lease` returns the lease of the message, or undefined if it has ended. @internal */
  constructor(
    client: CommandClient,
    message: Message,
    lease: () => Lease | undefined,
    place: Place,
  ) {
    this.#link = new TaskLink(client, message, lease, (reason) => this.#onStopped(reason));
    this.#place = { ...place };
    this.#cleanupOf = message.task ? header(message.headers, CLEANUP_OF) : undefined;
    // In a clean-up, the function must make the same calls as for the first task.
    this.id = this.#cleanupOf ? `${this.#link.address}/${this.#cleanupOf}` : message.task;
    this.message = message;
  }

  /**
   * Aborted when the function must stop: the task was canceled or waits in the broker, the attempt has reached its time limit,
   * another worker has the message, or the program ends. Pass it to everything that the function waits for.
   */
  get signal(): AbortSignal {
    this.#usesSignal = true;
    return this.#link.signal;
  }

  // --- For the function: steps and waits ------------------------------------------------------------------------

  /**
   * Call a function, and store its result for all later runs: `const draft = await task.step("draft", () => write(topic))`
   *
   * The result is anything that JSON can represent, or bytes. From the first step on, a long wait ends the run: its promise never
   * settles, and the function runs again when the task continues.
   */
  step<T>(name: string, work: StepFunction<T>, options: StepOptions = {}): Promise<StepResult<T>> {
    const run = this.#openRun();
    const leaving = run.tool?.leave?.();
    if (leaving) return run.forFunction(leaving.then(() => this.step(name, work, options)));
    const result = async () => {
      const plan = this.#checked("step", () => planStep("step", name, work, options));
      plan.wrapper = this.stepWrapper?.(work);
      return this.#step(run, plan) as Promise<StepResult<T>>;
    };
    return run.forFunction(result());
  }

  /** Lets a simulation intercept the tries of a step: see `StepPlan.wrapper`. @internal */
  protected stepWrapper?<T>(work: StepFunction<T>): StepFunction<T>;

  #step(run: Run, plan: StepPlan): Promise<unknown> {
    return new Step(run, plan, this.#scope, () => this.#liveOutput()).result();
  }

  /** The scope of the caller. */
  get #scope(): Scope {
    return scopeOf(this.#link) ?? { task: this, link: this.#link };
  }

  /** The `key` of the step in which the caller runs, for example for a tool. Undefined outside a step. */
  get stepKey(): string | undefined {
    return this.#run?.step && scopeOf(this.#link)?.keys?.own;
  }

  /**
   * Whether an earlier run has passed this code, for example to log only once. It is false inside a
   * step. No durable call may depend on it.
   */
  get isReplaying(): boolean {
    const run = this.#callersRun();
    if (run?.step) return false;
    if (run?.isRepeating) return true;
    // Without a journal, only the questions show how far an earlier run has come.
    const hasUnusedAnswer = this.#stored.answered.some(
      ({ stored, isSaved }) => !stored && !isSaved,
    );
    return hasUnusedAnswer && !run?.isDurable;
  }

  /** Inside a step: store with it that it has called a language model. The task shows the sum, with that of its subtasks. */
  countModelCall(model: string, tokens: Tokens = {}): void {
    this.#checked("countModelCall", () => {
      const step = this.#callersRun()?.step;
      if (this.id && !step)
        throw invalidRequest("call `countModelCall` inside the step that calls the model");
      step?.modelCalls.push(modelCall(model, tokens));
    });
  }

  /** Wait for so many milliseconds or until a Date, up to a year, without a worker: `await task.sleep("follow-up", 86_400_000)` */
  sleep(name: string, when: number | Date, options: { signal?: AbortSignal } = {}): Promise<void> {
    return this.#call("sleep", (run) => sleep(run, name, when, { signal: options.signal }));
  }

  /** The value of the next signal with this name, from `Task.signal`. The task waits for it without a worker. */
  waitFor<T>(
    name: string,
    options: WaitForOptions & WithSchema<T> & { timeoutMs?: undefined },
  ): Promise<T>;
  waitFor<T, Default = undefined>(
    name: string,
    options: Omit<WaitForOptions, "default"> & WithSchema<T> & { default?: Default },
  ): Promise<T | NoInfer<Default>>;
  waitFor<T = Untyped>(name: string, options?: WaitForOptions): Promise<T>;
  waitFor<T>(name: string, options: WaitForOptions = {}): Promise<T> {
    return this.#call("waitFor", (run) => {
      this.#signals ??= new Signals(run);
      return this.#signals.waitFor(name, options) as Promise<T>;
    });
  }

  /**
   * Ask the caller, and return the answer.
   *
   * The run ends here. When the answer has arrived, the function starts again, and this call returns the answer. Without a `name`,
   * the question must be the same in each run. A function without steps and names ends with an error, which it must not catch.
   */
  ask<Answer, Default = never>(
    question: unknown,
    options: Omit<AskOptions, "default"> & WithSchema<Answer> & { default?: Default },
  ): Promise<Answer | NoInfer<Default>>;
  ask<Answer = Untyped>(question: unknown, options?: AskOptions): Promise<NoInfer<Answer>>;
  ask(question: unknown, options?: AskOptions): Promise<Untyped>;
  ask(question: unknown, options: AskOptions = {}): Promise<unknown> {
    return this.#call("ask", (run) => ask(run, question, options));
  }

  /**
   * Who has given the latest answer that `ask` or `approve` has returned; with a name, to the question
   * of that name. It is the same in each run. Undefined before the first answer, and after a `save`.
   */
  lastAnswer(name?: string): Answered | undefined {
    return this.#callersRun()?.answers.latest(name);
  }

  /**
   * Add a step that runs only if the task is canceled or fails, also while it waits. The last one runs first.
   *
   * Call this before the step that it undoes, because the task can end during that step.
   */
  onAbort(name: string, work: StepFunction<unknown>, options: StepOptions = {}): Promise<void> {
    return this.#call("onAbort", (run) =>
      addCleanup(run, planStep("onAbort", name, work, options), this.#cleanups),
    );
  }

  /**
   * Marks a deliberate change: `if (task.patched("fraud check")) await task.step(...)`
   *
   * False for a task that has passed this point without the marker, so it keeps the old path.
   */
  patched(name: string): boolean {
    const run = this.#openRun();
    if (!run.waits.refusesCall()) this.#checked("patched", () => checkName(name, "patched"));
    return !this.id || Boolean(run.step) || run.replay.patched(run.storedName(name));
  }

  // --- For the function: explicit forms ----------------------------------------------------------

  /**
   * Run a function for each item, up to `limit` at a time. Returns the results in the order of the
   * items: `await task.map("pages", urls, (url) => task.step("read", () => read(url)))`
   *
   * Each item replays its own calls, whatever the timing. The first error stops the fan-out:
   * running steps finish, and all other calls of the items are canceled.
   */
  map<Item, Result>(
    name: string,
    items: Iterable<Item>,
    work: ItemFunction<Item, Result>,
    options: FanOutOptions<Item> = {},
  ): Promise<Result[]> {
    return this.#form("map", (run, scope) =>
      new FanOut(run, scope, planFanOut("map", name, items, work, options)).allResults(),
    );
  }

  /**
   * Like `map`, but yields each item with its result, in the recorded order of completion. Leaving
   * the loop stops the fan-out.
   */
  async *asCompleted<Item, Result>(
    name: string,
    items: Iterable<Item>,
    work: ItemFunction<Item, Result>,
    options: FanOutOptions<Item> = {},
  ): AsyncGenerator<[item: Item, result: Result], void, void> {
    const [run, scope] = [this.#openRun(), this.#scope];
    const plan = await this.#form("asCompleted", () =>
      Promise.resolve(planFanOut("asCompleted", name, items, work, options)),
    );
    for await (const [index, result] of new FanOut(run, scope, plan).results())
      yield [plan.items[index] as Item, result];
  }

  /**
   * Run a function with a deadline that also holds while the task is suspended: so many
   * milliseconds from the first run, or a Date. Throws TimeoutExpired then.
   *
   * The deadline cancels the open calls of the function, and refuses its later ones.
   */
  timeout<T>(name: string, when: number | Date, work: TimeoutBlock<T>): Promise<T> {
    return this.#form("timeout", (run, scope) =>
      new Timeout(run, scope, name, when, work).result(),
    );
  }

  /**
   * Ask the caller for a yes or a no. True only after a yes, and false after `timeoutMs`.
   *
   * An answer counts only for the identical question, also with a `name`. Other words are asked
   * again, but a named approval pauses the task once an earlier run has received its answer. Words
   * that differ in each run pause it too.
   */
  approve(question: unknown, options: ApproveOptions = {}): Promise<boolean> {
    // A yes to "Pay 5?" must not approve "Pay 5000?", whatever has changed the words.
    const askExactly = (rules: AskOptions) =>
      this.#call("ask", (run) => ask(run, question, rules, { isExact: true }));
    return this.#form("approve", (run, scope) => approve(run, scope, askExactly, options));
  }

  /** The time of the broker at the first run of this call. */
  now(): Promise<Date> {
    return this.#form("now", recordedTime);
  }

  /** A random UUID that is the same in each run. */
  uuid(): Promise<string> {
    return this.#form("uuid", recordedUuid);
  }

  /** A function like `Math.random` whose numbers are the same in each run. Not for secrets. */
  random(): Promise<() => number> {
    return this.#form("random", recordedGenerator);
  }

  /**
   * Tell the calls of a function from those of concurrent code by a name, as `map` does for each
   * item. This is for concurrency that the program starts itself.
   */
  branch<T>(name: string, work: () => T | PromiseLike<T>): Promise<T> {
    return this.#form("branch", (run, scope) => {
      checkName(name, "branch");
      if (typeof work !== "function")
        throw invalidRequest("`branch` needs a name, and then a function");
      return branch(run, scope, name, work);
    });
  }

  /** The end of the function does not wait for a form, because it contains code of the program. */
  #form<T>(name: string, form: (run: Run, scope: Scope) => Promise<T>): Promise<T> {
    const run = this.#openRun();
    const leaving = run.tool?.leave?.();
    if (leaving) return run.forFunction(leaving.then(() => this.#form(name, form)));
    const result = async () => this.#checked(name, () => form(run, this.#scope));
    return run.forFunction(result());
  }

  // --- For the function: other agents ---------------------------------------------------------------------------

  /**
   * Start a subtask. The end of this task cancels it.
   *
   * In a later run, the same call returns the same subtask. If the payload can differ between runs, the call needs a `name`.
   */
  submit(
    mailAddress: Address | Capability,
    payload: Payload,
    options: SubtaskOptions = {},
  ): Promise<Task> {
    this.#output?.sender.sendNow();
    return this.#call("submit", (run) => this.#children(run).submit(mailAddress, payload, options));
  }

  /**
   * Start a subtask as `submit` does, and wait for its result. Throws TaskFailed if it has none.
   *
   * With a `name`, or after a step, the task waits without a worker.
   */
  call<Result>(
    mailAddress: Address | Capability,
    payload: Payload,
    options: SubtaskOptions & WithSchema<Result>,
  ): Promise<Result>;
  call<Result = Untyped>(
    mailAddress: Address | Capability,
    payload: Payload,
    options?: SubtaskOptions,
  ): Promise<NoInfer<Result>>;
  call(
    mailAddress: Address | Capability,
    payload: Payload,
    options?: SubtaskOptions,
  ): Promise<Untyped>;
  call(
    mailAddress: Address | Capability,
    payload: Payload,
    { schema, ...options }: SubtaskOptions & Partial<WithSchema> = {},
  ): Promise<unknown> {
    const run = this.#openRun();
    try {
      checkSchema(schema); // before the subtask acts
    } catch (failure) {
      return run.forFunction(Promise.reject(this.#link.noted(failure)));
    }
    const result = this.submit(mailAddress, payload, options).then((child) =>
      this.#children(run).result(
        mailAddress,
        (signal) => child.result({ signal, ...(schema && { schema }) }),
        options.signal,
      ),
    );
    return run.forFunction(result);
  }

  /** Pass on the live output of a subtask, and return its result as `call` does. Failed attempts are withdrawn. */
  relay<Result = Untyped>(child: Task, options?: RelayOptions): Promise<NoInfer<Result>>;
  relay(child: Task, options?: RelayOptions): Promise<Untyped>;
  relay(child: Task, options: RelayOptions = {}): Promise<unknown> {
    const run = this.#openRun();
    const result = async () => {
      this.#checked("relay", () => {
        if (typeof child?.stream !== "function")
          throw invalidRequest("`relay` needs the result of `await task.submit(...)`");
      });
      const address = child.id.slice(0, child.id.lastIndexOf("/"));
      return this.#children(run).result(address, (signal) => this.#passOn(child, options, signal));
    };
    return run.forFunction(result());
  }

  #passOn(child: Task, options: RelayOptions, signal: AbortSignal): Promise<unknown> {
    const source = new Source();
    const emit = (value: unknown, label: Label) => {
      this.#emit(value, label, source);
      this.#output?.sender.sendNow();
    };
    return relay(child, { emit, withdraw: () => this.#output?.withdraw(source) }, options, signal);
  }

  /**
   * Send a message together with the running step, or else with the result, the next wait or the next `save`. The broker stores
   * both or nothing. So the message arrives exactly once, even if this program crashes.
   */
  send(mailAddress: Address | Capability, payload: Payload, options: SendOptions = {}): void {
    const run = this.#callersRun();
    if (run?.waits.refusesCall()) return; // the next run sends it
    const send = this.#checked("send", () => newSend(this.#link, mailAddress, payload, options));
    if (this.#link.seal && !this.#isReplayed(send) && this.#link.wouldLeak(options))
      throw this.#link.plainRefusal(Boolean(run?.step));
    send.isInPrologue = !this.#stored.isRead;
    (run?.step?.sends ?? this.#sends).push(send);
  }

  // --- For the function: progress and output --------------------------------------------------------------------

  /** What an earlier run has saved. Only a function that reads it can skip the steps and questions before it. */
  // biome-ignore lint/suspicious/noExplicitAny: the program knows what it has saved
  get snapshot(): any {
    const run = this.#callersRun();
    const stored = run?.snapshot ?? this.#stored;
    if (!stored.isRead && !run?.step) run?.branches.forget();
    stored.isRead = true;
    if (run) run.replay.matcher.index.hasReadSnapshot = true;
    return this.#snapshot;
  }

  set snapshot(value: unknown) {
    this.#snapshot = value;
  }

  /**
   * Store the state of the work, which JSON can represent. After a crash, the next run gets it as `task.snapshot`.
   *
   * For a run that has read it, it replaces the steps and answers before it. So the function must continue from there.
   */
  save(snapshot: unknown): Promise<void> {
    return this.#call("save", async (run) => {
      if (run.form?.signal)
        throw invalidRequest("`save` cannot be inside a fan-out or a timeout: call it after them");
      const copy = storedCopy(snapshot, "snapshot");
      this.#snapshot = snapshot;
      if (!run.step) run.answers.clear(); // a run that starts from the snapshot passes no question
      if (!this.id) return;
      markNumbers(copy, run);
      const sends = this.#takeSends();
      if (!run.step) run.branches.forget();
      if (run.isReadOnly || (!run.step && run.replay.isBehind())) {
        run.snapshot.value = snapshot; // so that a wait stores the snapshot as it is
        return run.passSave();
      }
      await run.waits.enter();
      await untraced(() => run.dispatcher.hold(() => this.#save(run, { snapshot, copy, sends })));
    });
  }

  async #save(
    run: Run,
    { snapshot, copy, sends }: { snapshot: unknown; copy: unknown; sends?: SendItems },
  ): Promise<void> {
    const { link, store } = run;
    const stored = this.#stored;
    // The code after a `save` in a step is the rest of this step, so the journal must stay.
    const floor = run.step ? stored.floor : await run.cutJournal();
    const mayFree = stored.isRead && !run.step;
    const replaced = mayFree
      ? store.rows.filter((row) => row.number < floor && !this.#sent?.prologue.has(row))
      : [];
    const freed = new Set(
      rowsToFree(replaced, [...run.prologue, ...run.replay.open], stored.floor),
    );
    const free = freeFields([...freed], store.rows);
    const first = link.first === link.current ? undefined : this.message;
    await link.update({ snapshot: stored.stored(copy, { first, floor }), sends, free });
    stored.onSaved(snapshot, copy, floor);
    if (!run.step) run.floor = floor;
    if (!free) return;
    store.rows = store.rows.filter((row) => !freed.has(row));
    this.#signals?.forget(free.signals);
  }

  /** Tell everyone who watches the task how far it is. `value` is anything that JSON can represent. */
  progress(value: unknown): Promise<void> {
    return this.#call("progress", async (run) => {
      if (!this.id || run.isRepeating) return;
      const event = jsonCopy(value, "event");
      await run.waits.enter();
      await untraced(() => run.waits.work(() => this.#link.update({ event })));
    });
  }

  /**
   * Add a part to the live output that `Task.stream` returns, for example some words of a model.
   *
   * This never waits. `value` is anything that JSON can represent, up to 64 KiB. The broker stores parts only with their step, so
   * the result must be complete without them. After the function has ended or must stop, this has no effect.
   */
  emit(value: unknown, label?: Label): void {
    try {
      this.#emit(value, label ?? {});
    } catch (failure) {
      throw this.#link.noted(failure);
    }
  }

  #emit(value: unknown, label: Label, source?: Source): void {
    // No error: the listener of a stream often calls this, and an error in a listener ends the process.
    if (this.#link.hasEnded || this.stoppedBy) return;
    const json = withLabel(encodeJson(value, "part"), label);
    const run = this.#callersRun();
    const step = run?.step;
    if (this.id && !run?.isReadOnly && step?.state !== "failed")
      untraced(() =>
        this.#liveOutput().add(json, step?.source, source, ...(step?.outerSources ?? [])),
      );
  }

  /** Run a call of the function. */
  #call<T>(name: string, call: (run: Run) => Promise<T>): Promise<T> {
    const run = this.#openRun();
    const leaving = name !== "progress" && run.tool?.leave?.();
    if (leaving) return run.forFunction(leaving.then(() => this.#call(name, call)));
    const noted = async () => {
      try {
        return await this.#checked(name, () => call(run));
      } catch (failure) {
        throw this.#link.noted(failure);
      }
    };
    const running = noted();
    this.#calls.add(running);
    running.catch(() => {}).finally(() => this.#calls.delete(running));
    return run.forFunction(running, { needsAwait: name !== "progress" });
  }

  /** Run the synchronous part of a call. */
  #checked<T>(name: string, call: () => T): T {
    const run = this.#callersRun();
    if (run?.waits.isCutOff) {
      run.waits.isCutOff = false;
      const advice =
        "it continues only when its wait ends; move slow I/O into a step, or before the wait";
      this.#link.client.logger.error(
        `a function calls \`${name}\` after its task was suspended: ${advice}`,
      );
    }
    if (run?.waits.refusesCall()) throw new Suspended();
    this.#link.checkRunning(name);
    if (run?.supervisor?.deciding && !run.step) throw run.supervisor.deciding;
    try {
      return call();
    } catch (failure) {
      throw this.#link.noted(failure);
    }
  }

  // --- For keyed-steps.ts ---------------------------------------------------------------------------------------

  /** @internal */
  get run(): Run {
    return this.#openRun();
  }

  /** @internal */
  keyedStep(
    name: string,
    key: string,
    work: StepFunction<unknown>,
    options: KeyedOptions & Pick<StepPlan, "outerTool"> = {},
  ): Promise<unknown> {
    this.#hasFramework = true;
    const result = async () =>
      this.#step(this.run, {
        ...this.#checked("step", () => planStep("step", name, work, { key })),
        role: "framework",
        ...options,
      });
    // The caller of a nested step must learn of the end of the run, because its tool goes on.
    return options.outerTool ? result() : this.run.forFunction(result());
  }

  /** Like `approve`, for a question whose name is unique in the task. @internal */
  keyedApproval(question: unknown, options: Omit<ApproveOptions, "timeoutMs">): Promise<unknown> {
    this.#hasFramework = true;
    const rules = { ...options, type: "boolean" } as const;
    return this.#call("ask", (run) => ask(run, question, rules, { isExact: true, isKeyed: true }));
  }

  // --- For the worker -------------------------------------------------------------------------------------------

  /** Whether the function has ended. @internal */
  get hasEnded(): boolean {
    return this.#link.hasEnded;
  }

  /** Why the program must stop its work. @internal */
  get stoppedBy(): Mq9Error | undefined {
    return this.#link.stoppedBy;
  }

  /** Whether the broker has reported a pause of the mailbox. @internal */
  get isDeliveryPaused(): boolean {
    return this.#link.isDeliveryPaused;
  }

  /** Whether the broker has the task back, because it asks or waits. @internal */
  get isSuspended(): boolean {
    return this.#run?.waits.isSuspended ?? false;
  }

  /** See `Waits.isParked`. @internal */
  get isParked(): boolean {
    return Boolean(this.#run?.waits.isParked) && !this.stoppedBy;
  }

  /** A parked run gets the next message of its task. False if more has happened than the end of its wait. @internal */
  async takeOver(next: RunningTask): Promise<boolean> {
    const { current, lease } = next.#link;
    const isNext = current.attempt === this.#link.current.attempt + 1;
    const isCurrent = isNext && (await this.run.store.isCurrent(next.#link).catch(() => false)); // a new run reports the error
    if (!isCurrent || !this.isParked) return false;
    Object.assign(this.#link, { current, first: current, lease });
    Object.assign(this.#place, next.#place);
    Object.assign(this.run.waits, { isParked: false, isSuspended: false });
    this.isLoaded = false;
    return true;
  }

  /** Shorten a deferral to the deadline of each timeout that `thrown` has left. @internal */
  withinTimeouts(deferral: RetryLater, thrown: unknown): RetryLater {
    const limitsMs = [...errorChain(thrown)].map((each) => this.#link.deferralLimitMs(each));
    const limitMs = Math.ceil(Math.min(...limitsMs));
    return deferral.delayMs <= limitMs ? deferral : new RetryLater(limitMs, deferral.reason);
  }

  /** The pause before the next attempt, if a server has asked for one. @internal */
  retryDelayMs(failure: unknown): number | undefined {
    const delaysMs = [...errorChain(failure)].map(
      (each) => this.#link.retryDelaysMs?.get(each) ?? 0,
    );
    return Math.max(...delaysMs) || undefined;
  }

  /** See `TaskLink.traceParent`. @internal */
  setTraceParent(parent: Parent | undefined): void {
    this.#link.traceParent = parent;
  }

  /** The worker shuts down. @internal */
  drain(): void {
    this.#link.drainStartMs ||= performance.now();
    this.#link.isDraining ??= true;
  }

  /** The function itself shuts its worker down, and expects to finish. @internal */
  keepWorker(): void {
    this.#link.isDraining ??= false;
  }

  /** Whether the function has acknowledged its message itself. @internal */
  get isAcknowledged(): boolean {
    return !this.#link.lease() && !this.stoppedBy;
  }

  /** See `TaskLink.missingKeyIn`. @internal */
  missingKeyIn(failure: unknown): Mq9Error | undefined {
    return this.#link.missingKeyIn(failure);
  }

  /** Whether another run would repeat the work, and get this error again. @internal */
  isFinal(failure: unknown): boolean {
    return (
      hasCode(failure, "TASK_FAILED") ||
      hasCode(failure, "POLICY_VIOLATION") ||
      failure instanceof InvalidValue ||
      this.#link.isInvalidCall(failure)
    );
  }

  /** Get what earlier runs have stored. Throws NOT_SEALED if the message and the snapshot do not belong together. @internal */
  async load(): Promise<void> {
    const link = this.#link;
    if (this.#run) return this.#continue();
    const mayHaveSnapshot = link.current.sealedHead || (this.id && link.current.attempt !== 1);
    if (mayHaveSnapshot) this.#stored = await loadSnapshot(link);
    const { value, stepCount, isRecord } = this.#stored;
    this.message = link.first;
    this.#snapshot = value;
    this.isLoaded = true;
    if (!stepCount && !isRecord) return;
    const store = new StepStore(link, link.name);
    if (stepCount) await store.load();
    await this.#stored.reconcile(store);
    this.#run = this.#newRun(store);
  }

  /** Continue a parked run, for which only the answer is new. */
  async #continue(): Promise<void> {
    const { answered, interrupted, isRecord } = await loadSnapshot(this.#link);
    Object.assign(this.#stored, { answered, interrupted, isRecord });
    this.message = this.#link.first;
    this.isLoaded = true;
    this.#output?.reopen(this.#newSender());
  }

  /** Run the function, or the clean-up of its task. Returns early if a durable run ends. @internal */
  async execute(program: WorkFunction, input: unknown): Promise<unknown> {
    const work = () => this.#start(program, input);
    this.#link.work = program;
    let result: unknown;
    try {
      result = await (this.#cleanupOf
        ? this.#cleanUp(work, this.#cleanupOf)
        : this.#untilSuspended(work));
      if (this.#run?.supervisor) await this.#run.supervisor.onReturned();
      if (this.#run) onReturned(this.#run);
    } catch (thrown) {
      const run = this.#run;
      const failure = run?.supervisor?.deciding ?? thrown;
      const reported = run?.supervisor?.onThrown(failure) ?? [];
      if (!run?.isDurable) throw failure;
      const needsSteps = this.#cleanups.length || !hasCode(failure, "TASK_FAILED");
      await run.waits.finish(needsSteps ? FINISH_MS : 0);
      if (this.#cleanups.length && !this.stoppedBy) await run.tries.waitIdle(FINISH_MS); // also those after their timeout
      await onThrown(run, failure, { isFinal: this.isFinal(failure), reported });
    }
    if (this.#run?.mismatch) await this.#pause(this.#run, this.#run.mismatch);
    return result;
  }

  /** Call the function, with the numbers that earlier runs have seen. */
  #start(program: WorkFunction, input: unknown): unknown {
    if (!this.id) return program(input, this);
    const run = this.#run;
    const openRun = () => this.#openRun();
    this.#snapshot = asFirstSeen(this.#snapshot, openRun);
    (run?.snapshot ?? this.#stored).value = this.#snapshot;
    return program(run?.store.hasCorrectedInput ? input : asFirstSeen(input, openRun), this);
  }

  async #pause(run: Run, mismatch: Mismatch): Promise<void> {
    await run.waits.finish(FINISH_MS);
    await run.storeUnstored(); // a corrected release needs the verdicts of the answers
    await this.flushOutput();
    await pauseTask(this.#link, mismatch);
    run.waits.isSuspended = true;
    this.#link.abort(new Suspended());
  }

  #untilSuspended(work: () => unknown, collecting?: Run): Promise<unknown> {
    const scope: Scope = { task: this, link: this.#link, collecting };
    const branches = collecting?.branches ?? this.#branches;
    return new Promise((resolve, reject) => {
      const wasParked = this.#waiting && !this.#cleanupOf;
      const waiting = wasParked
        ? Object.assign(this.#waiting as object, { resolve, reject })
        : { resolve, reject };
      this.#waiting = waiting;
      if (wasParked) return this.#run?.dispatcher.restart();
      Promise.resolve(runFunction(scope, () => (this.id ? branches.start(work) : work())))
        .finally(() => this.#run?.waits.unpark())
        .then(
          (result) => waiting.resolve(result),
          (failure) => waiting.reject(failure),
        );
    });
  }

  async #cleanUp(work: () => unknown, name: string): Promise<unknown> {
    const ownRun = this.#openRun();
    const collecting = await this.#readOnlyRun(name);
    try {
      await this.#untilSuspended(work, collecting);
    } catch (failure) {
      const mayGetFurther = missingCleanups(collecting).length && !hasCode(failure, "TASK_FAILED"); // in the next attempt
      if (mayGetFurther || this.stoppedBy) throw failure;
    } finally {
      await endReadOnlyRun(collecting);
      this.#subtasks?.end(new Suspended());
      this.#run = ownRun;
      this.#signals = this.#subtasks = this.#sent = undefined;
      this.#sends = [];
    }
    ownRun.mismatch = collecting.mismatch;
    if (ownRun.mismatch) return undefined;
    return this.#untilSuspended(() =>
      cleanUp(collecting, this.#cleanups, (plan) => this.#step(ownRun, plan)),
    );
  }

  /** Replay the function as far as its journal goes. @internal */
  async check(program: WorkFunction): Promise<Pick<Run, "warnings" | "mismatch">> {
    const link = this.#link;
    const { sealedHead: head, sender } = this.message;
    link.isCheck = true;
    link.work = program;
    link.seal = head && { address: head.to, id: head.id, agent: sender };
    const input = await this.message.loadValue({});
    const run = await this.#readOnlyRun(this.#cleanupOf ?? link.name);
    try {
      await this.#untilSuspended(() => this.#start(program, input), run);
      await run.supervisor?.onReturned();
      onReturned(run);
    } catch (failure) {
      run.mismatch ??= earlyFailure(run, failure);
    }
    await endReadOnlyRun(run);
    return run;
  }

  async #readOnlyRun(name: string): Promise<Run> {
    this.#run = await openReadOnlyRun(this.#link, name, {
      ...this.#place,
      leave: () => this.#waiting?.resolve(undefined),
    });
    this.#snapshot = this.#run.snapshot.value;
    return this.#run;
  }

  /** The function has ended. Waits for its calls, because the broker accepts nothing after the result. @internal */
  async end(): Promise<void> {
    const run = this.#run;
    if (this.isParked) return;
    this.#link.hasEnded = true;
    this.#branches.hasEnded = true;
    if (!run) return;
    await run.waits.finish(0);
    run.tries.abort(() => new Suspended());
    run.dispatcher.schedule();
    this.#subtasks?.end(
      run.isDurable ? new Suspended() : invalidRequest("the function has ended before its subtask"),
    );
    if (this.#calls.size) await Promise.allSettled(this.#calls);
  }

  /**
   * Send the rest of the live output. After the end of the attempt, the broker would reject it. With a time limit, half of the
   * remaining time is reserved for the result. @internal
   */
  async flushOutput(): Promise<void> {
    if (this.#output) await this.#output.sender.flush(((this.limitEndS - nowS()) * 1000) / 2);
  }

  /** The attempt has ended: send no more parts. @internal */
  closeOutput(): void {
    this.#output?.sender.close();
  }

  /** @internal */
  stop(reason: Mq9Error): void {
    this.#link.stop(reason);
  }

  #onStopped(reason: Mq9Error): void {
    const run = this.#run;
    run?.waits.stop(reason);
    run?.tries.abort(() => reason);
    run?.dispatcher.schedule();
    if (run?.isDurable && (reason instanceof TaskEnded || reason instanceof DeliveryLost))
      void run.tries.holdCleanup();
    this.#subtasks?.end(reason);
    this.closeOutput();
  }

  /**
   * Report the result. Returns false if the message still needs an ordinary acknowledgement.
   *
   * The work is done, so this waits while the broker has no capacity. If the broker can never accept the result, another run would
   * not help: throws TaskFailed. @internal
   */
  async complete(result: unknown): Promise<boolean> {
    const sends = this.#takeSends();
    try {
      if (this.id) await storeResult(this.#link, result ?? null, sends);
      else if (sends)
        await this.#link.acknowledge({ outcome: "done", sends: await Promise.all(sends) });
    } catch (failure) {
      if (
        failure instanceof Closed ||
        failure instanceof DeliveryLost ||
        failure instanceof TaskEnded
      )
        throw failure;
      const text = failure instanceof Mq9Error ? failure.text : describe(failure);
      const hint =
        sends && isError(failure, "PAYLOAD_TOO_LARGE")
          ? "; the setting max_payload of the broker is the limit for `task.send`"
          : "";
      throw taskFailure(`the function has ended, but its result cannot be stored: ${text}${hint}`, {
        isDeliberate: false,
      });
    }
    return Boolean(this.id || sends);
  }

  /** Report that another attempt would fail too. @internal */
  async fail({ state, reason, isDeliberate }: TaskFailed, traceback?: string): Promise<void> {
    const link = this.#link;
    const known = ["failed", "rejected", "canceled"].includes(state) ? state : "failed";
    const end = (fields: Fields) =>
      this.id
        ? link.update({ state: known, ...fields })
        : link.acknowledge({ outcome: "dead", reason: fields.reason });
    const text = shortReason(reason);
    try {
      // Only the caller can open a result.
      const texts = link.seal
        ? { reason: "TaskFailed", result: text }
        : { reason: text, traceback };
      await end({ ...texts, raised: !isDeliberate });
    } catch (failure) {
      if (!(failure instanceof Mq9Error && failure.code === "POLICY_VIOLATION")) throw failure;
      await end({ reason: shortReason(failure.text), raised: false });
    }
  }

  /** Wait until somebody cancels the task, or its deadline passes. @internal */
  async waitForEnd(signal: AbortSignal): Promise<void> {
    const fields = { after: GENERATION_MAX, limit: 0, max_wait_ms: WAIT_MS, objects: true };
    try {
      while (this.id) await this.#link.command("TASK.GET", fields, { waitMs: WAIT_MS, signal });
    } catch {
      // The run or the task has ended; `stoppedBy` says which.
    }
  }

  // --- The parts of a run ---------------------------------------------------------------------------------------

  /** A branch that a collecting run has left must not make its calls in the clean-up. */
  #callersRun(): Run | undefined {
    return (this.#cleanupOf && scopeOf(this.#link)?.collecting) || this.#run;
  }

  #openRun(): Run {
    this.#run ??= this.#newRun(new StepStore(this.#link, this.#link.name));
    return this.#callersRun() as Run;
  }

  #newRun(store: StepStore): Run {
    const link = this.#link;
    const branches = this.#branches;
    const leave = () => this.#waiting?.resolve(undefined);
    const waits = new Waits({
      lingerMs: link.client.lingerMs,
      busyMs: (mayHang) =>
        mayHang && !this.#hasFramework ? link.client.busyMsMax : link.client.busyMs,
      isBusy: () => branches.isBusy,
      isInAHurry: async () => link.isDraining || this.#hasBacklog(),
      handOver: (waits) => this.#handOver(run, waits),
      onSuspended: () => {
        leave();
        if (!waits.isParked) link.abort(new Suspended());
      },
    });
    const run: Run = new Run(link, store, {
      ...this.#place,
      snapshot: this.#stored,
      waits,
      branches,
      leave,
    });
    if (link.stoppedBy) waits.stop(link.stoppedBy);
    return run;
  }

  #children(run: Run): Subtasks {
    this.#subtasks ??= new Subtasks(run, this.#place);
    return this.#subtasks;
  }

  #liveOutput(): RunOutput {
    this.#output ??= new RunOutput(this.#newSender());
    return this.#output;
  }

  #newSender(): PartSender {
    const { client, name, lease, seal } = this.#link;
    return new PartSender(client, name, lease, seal, this.#place.batchesOutput);
  }

  /**
   * Remove and return the unsent messages, for a request after which no run calls `send` for these
   * messages again.
   */
  #takeSends(): SendItems | undefined {
    const sends = this.#sends;
    this.#sends = [];
    return sendItems(this.#unsent(sends));
  }

  /** Counts a message, and returns whether it will not leave in this run. */
  #isReplayed(send: Send): boolean {
    const run = this.#callersRun();
    if (!run || run.step) return false;
    if (run.isReadOnly) return true;
    this.#sent ??= new SentRows(run);
    return this.#sent.isReplayed(send);
  }

  #unsent(sends: Send[]): Send[] {
    if (!sends.length || !this.#run?.isDurable) return sends;
    this.#sent ??= new SentRows(this.#run);
    return this.#sent.unsent(sends);
  }

  async #hasBacklog(): Promise<boolean> {
    try {
      return Boolean((await this.#link.readQueue()).backlog);
    } catch {
      return false; // the end of the run reports the error
    }
  }

  /** Give the task back to the broker, with what it waits for. Of several questions, the next runs ask the others. */
  async #handOver(run: Run, waits: Wait[]): Promise<void> {
    const stored = this.#stored;
    const questions = waits.flatMap((wait) => wait.question ?? []);
    const asked =
      questions.find(({ row }) => stored.interrupted && isSame(row, stored.interrupted.row)) ??
      questions[0];
    this.isHandedOver = waits.some((wait) => wait.isHeldBack);
    if (!this.isHandedOver) reportNativeTimeouts(run, waits);
    await run.flush();
    if (this.isHandedOver) return;
    const sends = this.#unsent(this.#sends);
    const fields: Fields = { sends: sendItems(sends) };
    if (run.isDurable) {
      fields.wait = waitFields(waits);
      if (sends.length)
        fields.steps = await Promise.all(sends.map(({ row }) => run.store.item(row as Row)));
    }
    // The next run repeats what a durable one has done to the saved object. Other runs store their changes with a question.
    const isAsSaved = run.isDurable && this.#snapshot === stored.value;
    const value = isAsSaved ? stored.copy : storedCopy(this.#snapshot, "snapshot");
    if (asked) {
      Object.assign(fields, {
        state: "input-required",
        event: asked.question,
        ask: asked.refusal ? { ...asked.fields, refusal: asked.refusal } : asked.fields,
        // A caller of release 0.7 cannot answer a sealed question that has a key.
        question_key:
          this.#link.seal && !fields.wait && !stored.interrupted ? undefined : asked.key,
      });
      fields.snapshot = stored.stored(value, { first: this.message, asked });
    } else if (stored.isRecord) {
      fields.snapshot = stored.stored(value); // the next run gets the first message, and no answer
    }
    await this.flushOutput();
    await this.#link.update(fields, undefined, asked?.sealedId);
    if (!run.isDurable) return;
    run.store.onAppended(sends.map(({ row }) => row as Row));
    if (run.branches.isBusy && !this.#hasFramework && !asked && !fields.wait?.children) {
      this.#link.client.logger.warn(
        "a task is suspended although a branch awaits I/O or a limiter: move slow I/O into a step",
      );
    }
    run.waits.isCutOff = run.branches.isBusy !== false;
    run.waits.isParked = this.#mayPark(run);
  }

  /** A run stays in memory only if its function cannot tell: nothing in it goes on, or watches for its end. */
  #mayPark({ store, branches }: Run): boolean {
    const isWorthIt = this.#place.mayPark && store.rows.length >= PARK_ROWS_MIN && !this.#cleanupOf;
    return Boolean(isWorthIt) && branches.isBusy === false && !this.#usesSignal;
  }
}
