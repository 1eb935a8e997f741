// The live output of the current attempt of a task.
import { steadily } from "./aim.js";
import { isGone } from "./conflicts.js";
import { jsonText } from "./json.js";
import { client } from "./session.js";
import { h, plural, section, set } from "./ui.js";
import { isSealed, SEALED } from "./values.js";

const WAIT_MS = 3000;
const PAUSE_MS = 200; // between two requests, so that a busy task does not keep the browser busy
const OUTPUT_CHARS = 100_000;

export const pause = (milliseconds) => new Promise((resolve) => setTimeout(resolve, milliseconds));

export class LiveOutput {
  #view = set(h("pre.output"), { tabIndex: 0 });
  element = set(h("div", section("Live output", this.#view)), { hidden: true });
  #path;
  #isShown;
  #text = "";
  #isReading = false;
  #generation = null; // of the task, when the latest reading began

  constructor(address, id, isShown) {
    this.#path = `${address}.${id}`;
    this.#isShown = isShown;
  }

  /** Read the output until the task ends. A later generation can be a retry, with new output. */
  async follow({ generation }) {
    if (this.#isReading || generation === this.#generation) return;
    this.#generation = generation;
    this.#isReading = true;
    await this.#read();
    this.#isReading = false;
  }

  async #read() {
    let text = "";
    for (let reply = {}; !reply.ended && this.#isShown(); await pause(PAUSE_MS)) {
      try {
        const request = { after: reply.next, max_wait_ms: WAIT_MS };
        reply = await client.request(`TASK.STREAM.${this.#path}`, request);
      } catch (failure) {
        if (isGone(failure)) return;
        await pause(WAIT_MS); // the cursor stays valid while a broker restarts
        continue;
      }
      text = reply.parts.reduce(withPart, text).slice(-OUTPUT_CHARS);
      this.#show(text);
    }
  }

  #show(text) {
    const view = this.#view;
    if (text === this.#text) return;
    this.#text = text;
    const isAtEnd = view.scrollTop + view.clientHeight >= view.scrollHeight - 1;
    steadily(() => {
      view.replaceChildren(h("span", text));
      this.element.hidden = !text;
    });
    if (isAtEnd) view.scrollTop = view.scrollHeight;
  }
}

function withPart(text, { kind, value = "", omitted }) {
  if (kind === "restart") return "";
  if (isSealed(value)) return SEALED;
  const gap = omitted ? `[${plural(omitted, "part")} omitted]\n` : "";
  return text + gap + (typeof value === "string" ? value : `${jsonText(value)}\n`);
}
