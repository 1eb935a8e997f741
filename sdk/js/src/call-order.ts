/**
 * Tells the state machine what, apart from outcomes, has decided the order of calls.
 *
 * JavaScript has no object for a branch. So a call belongs to the *sequence* of its scope if it is
 * alone there once the function has settled: no other call is open, and no code awaits I/O or a
 * limiter. Lockstep ends when I/O has woken code that is not alone.
 */

import type { Activity, Origin } from "./inspection/branches.js";
import { type Call, keyOf } from "./replay/calls.js";
import { entryOf } from "./replay/collections.js";
import type { Replay } from "./replay/machine.js";

interface NewCall {
  call: Call;
  origin: Origin;
  /** Timing or a race can have decided which code makes this call. */
  isRaced: boolean;
}

export class CallOrder {
  /** Two calls have never been open at the same time. */
  isSequential = true;
  readonly #open = new Map<Call, Activity>();
  readonly #newCalls: NewCall[] = []; // since the function has last settled
  /** The kinds and names of the calls outside a sequence, by the number of their origin. */
  readonly #branchCalls = new WeakMap<Activity, Map<number, Set<string>>>();

  constructor(private readonly replay: Replay) {}

  /** Describe the order of a call, before the machine gets it. */
  onCall(call: Call, origin: Origin): void {
    const { activity } = origin;
    const hasOthers = () =>
      activity.openCount > 0 || this.#siblingsOf(origin).size > 0 || (activity.isBusy ?? true);
    // A limiter wakes its next job at once, but I/O can have chosen the order of its queue.
    const followsIo = call.lateMs > 0 || Boolean(origin.followsIo);
    const followsTimedRace = activity.hasTimedBranch && activity.hasWinner;
    const isTimed = followsTimedRace || (followsIo && (activity.branchCount > 0 || hasOthers()));
    if (isTimed) this.replay.onTiming();
    this.isSequential &&= !this.#open.size;
    this.#open.set(call, activity);
    activity.openCount++;
    // The losers of a race can end before the function settles.
    this.#newCalls.push({ call, origin, isRaced: isTimed || activity.hasWinner });
  }

  /** The call is no longer open. */
  onClosed(call: Call): void {
    const activity = this.#open.get(call);
    if (activity) activity.openCount--;
    this.#open.delete(call);
  }

  /** All promises have reacted to the latest event. */
  onSettled(): void {
    for (const { call, origin, isRaced } of this.#newCalls.splice(0)) {
      const topic = keyOf(call.kind, call.name);
      const siblings = this.#siblingsOf(origin);
      const { openCount, isBusy = this.replay.matcher.lockstep.isTimed } = origin.activity;
      const isAlone = this.#open.has(call) && openCount === 1 && !isBusy && !siblings.has(topic);
      const raced = isRaced || origin.activity.hasWinner;
      if (isAlone) this.replay.onAlone(call, { raced });
      this.replay.onOrderKnown(call);
      if (!call.inSequence) this.#originsOf(origin).set(origin.number, siblings.add(topic));
    }
  }

  #siblingsOf(origin: Origin): Set<string> {
    return this.#originsOf(origin).get(origin.number) ?? new Set();
  }

  #originsOf({ activity }: Origin): Map<number, Set<string>> {
    return entryOf(this.#branchCalls, activity, () => new Map());
  }
}
