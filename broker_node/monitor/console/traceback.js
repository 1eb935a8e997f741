// A traceback in which the frames of the mq9 client are folded.
import { h, plural, set } from "./ui.js";

const PYTHON_FRAME = /^[ |]*File "/;
const PYTHON_SOURCE = /^(?: +\|)? {4,}(?![ |+])/;
const OWN_FRAMES = [
  /^[ |]*File ".*[\\/]mq9[\\/](?:client|integrations|adapters\.py)/, // Python
  /^\s*at .*node_modules[\\/]mq9[\\/]/, // JavaScript
  /^\s*at [Mm]q9\./, // Java, C#
  /^\S*\/mq9(?:\/sdk\/go)?\.|^\s*\d+: <?mq9::/, // Go, Rust
];
const PLACE = /^\t\S+\.go:\d|^\s+at \S+\.rs:\d/; // the second line of a frame in Go and Rust

export function tracebackView(text) {
  const runs = []; // of lines that are all the client's, or all not
  let isInPythonFrame = false;
  for (const line of text.trimEnd().split("\n")) {
    const beginsPythonFrame = PYTHON_FRAME.test(line);
    const isSource = isInPythonFrame && !beginsPythonFrame && PYTHON_SOURCE.test(line);
    isInPythonFrame = beginsPythonFrame || isSource;
    if (!runs.length || !(isSource || PLACE.test(line))) {
      const isOwn = OWN_FRAMES.some((each) => each.test(line));
      if (runs.at(-1)?.isOwn !== isOwn) runs.push({ isOwn, frames: 0, lines: [] });
      runs.at(-1).frames++;
    }
    runs.at(-1).lines.push(line);
  }
  const view = ({ isOwn, frames, lines }) =>
    isOwn
      ? h("details", h("summary", plural(frames, "mq9 frame")), lines.join("\n"))
      : h("div", lines.join("\n"));
  return set(h("pre", runs.map(view)), { tabIndex: 0 });
}
