/** The first run and a replay get the same result of a step. This needs no broker. */

import assert from "node:assert/strict";
import { replayedResult, storedResult } from "../dist/esm/step-results.js";

const withHole = Object.assign([], { 1: Number.NaN });
for (const original of [{ limit: undefined, ratio: Number.NaN }, { scores: withHole }]) {
  const { value, result } = storedResult(original);
  assert.deepEqual(result(), replayedResult(JSON.parse(JSON.stringify(value)), assert.fail));
}
