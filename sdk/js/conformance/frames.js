/** The parser returns the same frames for all sizes of chunks; habits.js runs this. */

import assert from "node:assert/strict";
import { FrameParser } from "../dist/esm/frames.js";

const BLOCK = "NATS/1.0\r\na b: é\r\n\r\n";
const stream = Buffer.from(
  `PING\r\nMSG a 1 6\r\nPONG\r\n\r\nMSG b 1 7 0\r\n\r\nHMSG c 1 21 21\r\n${BLOCK}\r\nHMSG d 1 e 21 22\r\n${BLOCK}x\r\n-ERR 'no'\r\n`,
);
const expected = [
  "PING",
  ["a", "", "", "PONG\r\n"],
  ["b", "7", "", ""],
  ["c", "", BLOCK, ""],
  ["d", "e", BLOCK, "x"],
  "-ERR 'no'",
];
const shown = (frame) =>
  frame.data
    ? [frame.subject, frame.replyTo, frame.headers, String(Buffer.from(frame.data))]
    : frame;

for (let size = 1; size <= stream.length; size++) {
  const parser = new FrameParser();
  const frames = [];
  for (let start = 0; start < stream.length; start += size)
    frames.push(...parser.feed(stream.subarray(start, start + size)));
  assert.deepEqual(frames.map(shown), expected);
}
assert.throws(() => new FrameParser().feed(new Uint8Array(100_000)), /does not speak NATS/);
