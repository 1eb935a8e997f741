// Keeps the page current. It has the only timers that repeat a request of a page.
//
// A page is a function that returns its content. It is called again and again, and its result is
// merged into the page. Its argument has:
//   refresh()           draw the page anew, after an action
//   follow(update)      for a page with a state of its own: call `update` in place of the page
//   update()            do at once what the timer does
//   part(name, create)  a costly element. `create(follow)` makes it once; its timer is slower
//   isShown()           false once the page has been left, or drawn anew
import { calm, closeGaps, isBehindDialog, steadily } from "./aim.js";
import { keyed, merge, noteDrawings, standIn } from "./merge.js";
import { clockText } from "./time.js";
import { h, set } from "./ui.js";

// After each run, a timer rests for `restMs`, or for `factor` times the cost of a run. So one tab
// never takes more than a small share of a broker's time.
const PAGE_PACE = { restMs: 5000, factor: 10 };
const FOLLOW_PACE = { restMs: 3000, factor: 10 };
const PART_PACE = { restMs: 15_000, factor: 20 };
const LATE_MS = 10_000; // a page says that it is old if a run takes longer
const LATE = "The broker is slow to respond.";

const main = document.getElementById("main");
const page = h("div");
const status = set(h("p.stale"), { role: "status" });
let visit = null;

/** Repeats one function while its page is shown and its tab is visible. */
class Timer {
  problem = null; // why the latest run has not made the page current
  currentMs = Date.now(); // when it was current
  #latestMs = 0; // the duration of the latest run
  #timeout = null;
  #running = null;
  #queued = null;

  constructor(owner, pace, run) {
    Object.assign(this, { owner, pace, run });
  }

  rest(durationMs = 0) {
    const { restMs, factor } = this.pace;
    // One slow run, as during a failover, says nothing about the cost of the next one.
    const costMs = Math.min(durationMs, this.#latestMs);
    this.#latestMs = durationMs;
    clearTimeout(this.#timeout);
    this.isDue = false;
    this.#timeout = setTimeout(() => this.#onDue(), Math.max(restMs, factor * costMs));
  }

  async #onDue() {
    this.isDue = true;
    await calm();
    if (this.isDue && !document.hidden) this.runNow();
  }

  /** Runs never overlap. One that has begun may have read too early, so another one follows it. */
  runNow() {
    if (!this.#running) return (this.#running = this.#run().finally(() => (this.#running = null)));
    this.#queued ??= this.#running.then(() => {
      this.#queued = null;
      return this.runNow();
    });
    return this.#queued;
  }

  async #run() {
    if (!this.owner.isShown()) return;
    clearTimeout(this.#timeout);
    this.isDue = false;
    const startMs = performance.now();
    const isLate = () => this.pace !== PART_PACE && this.#report(this.problem ?? LATE);
    const late = setTimeout(isLate, LATE_MS);
    try {
      await this.run();
      this.rest(performance.now() - startMs);
      this.currentMs = Date.now();
      this.#report(null);
    } catch (failure) {
      this.rest();
      this.#report(failure.message);
      if (failure.code === "LOGIN") this.owner.fail(failure);
    } finally {
      clearTimeout(late);
    }
  }

  #report(problem) {
    this.problem = problem;
    this.owner.showStatus();
  }
}

/** One page, from its first drawing until it is left or drawn anew. */
class Visit {
  timers = [];
  isRequested = false; // see the function of this name
  #source;
  #update = null; // what the page has given to `follow`
  #parts = new Map(); // by name
  #hasFailed = false;

  constructor(source) {
    this.#source = source;
    this.timers.push(new Timer(this, PAGE_PACE, () => this.#refresh()));
  }

  isShown = () => visit === this;

  async start(isSamePage) {
    this.isRequested = !isSamePage || isBehindDialog();
    const startMs = performance.now();
    const drawing = await this.#draw().catch((failure) => this.#failureView(failure));
    if (!this.isShown()) return;
    this.#show(drawing, isSamePage);
    this.showStatus();
    this.timers[0].rest(this.#hasFailed ? 0 : performance.now() - startMs);
  }

  async #draw() {
    const content = await this.#source.render({
      refresh: this.#source.redraw,
      update: () => visit?.timers[0].runNow(),
      follow: (update) => {
        this.#update = update;
        this.timers[0].pace = FOLLOW_PACE;
      },
      part: (name, create) => this.#part(name, create),
      isShown: this.isShown,
    });
    return h("div", content);
  }

  #part(name, create) {
    const known = this.#parts.get(name);
    if (known?.isConnected) return standIn(known);
    const follow = (update) => {
      const timer = new Timer(this, PART_PACE, () => this.#parts.get(name) === part && update());
      this.timers.push(timer);
      timer.rest();
    };
    const part = keyed(h("div", create(follow)), name);
    part.dataset.part = "";
    this.#parts.set(name, part);
    return part;
  }

  /** A page that follows its own state writes into its own elements, so these must be shown. */
  #show(drawing, isSamePage) {
    main.inert = false;
    if (!page.isConnected) main.replaceChildren(page, status);
    if (isSamePage && !this.#update) return merge(page, drawing);
    steadily(() => page.replaceChildren(...noteDrawings(drawing).childNodes));
  }

  async #refresh() {
    this.isRequested = false;
    if (this.#update) return this.#update();
    await this.#source.prepare();
    if (!this.isShown()) return;
    if (this.#hasFailed) return this.#source.redraw();
    const drawing = await this.#draw();
    await new Promise((resolve) => setTimeout(resolve)); // known mailbox names fill themselves in
    if (this.isShown()) this.#show(drawing, true);
  }

  #failureView(failure) {
    this.#hasFailed = true;
    this.#update = null;
    return h("div", keyed(this.#source.failureView(failure), "failure"));
  }

  /** Nothing of a page stays for a person who is not logged in. */
  fail(failure) {
    if (!this.isShown()) return;
    show({ ...this.#source, render: () => Promise.reject(failure) });
  }

  showStatus() {
    if (!this.isShown()) return;
    const old = !this.#hasFailed && this.timers.find((each) => each.problem);
    const age = old && h("span.age", `Read at ${clockText(old.currentMs)}`);
    merge(status, h("p", old && ["This page is not up to date: ", old.problem, " ", age]));
  }
}

/**
 * Draw a page, and keep it current. `source` has `render(context)`, `failureView(failure)`,
 * `prepare()`, which reads what all pages need, and `redraw()`, which calls this function again.
 */
export function show(source, { isSamePage = false } = {}) {
  visit = new Visit(source);
  return visit.start(isSamePage);
}

/** Stop all work for the present page. It cannot be used while the next one loads. */
export function leave() {
  visit = null;
  main.inert = true;
  closeGaps();
}

/** Remove the present page, with all that its user was allowed to see. */
export function clear() {
  leave();
  page.replaceChildren();
  main.replaceChildren();
}

/** Whether a link or a dialog has caused this drawing, and no refresh has followed it. */
export const isRequested = () => visit?.isRequested ?? true;

/** Refresh the page and its parts without waiting for their timers. */
export const refreshNow = () => Promise.all(visit?.timers.map((each) => each.runNow()) ?? []);

document.addEventListener("visibilitychange", () => {
  if (document.hidden || !visit) return;
  const [ofPage, ...ofParts] = visit.timers;
  for (const each of [ofPage, ...ofParts.filter((timer) => timer.isDue)]) each.runNow();
});
