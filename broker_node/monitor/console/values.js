// Inputs, results and events of tasks. Files are downloads; sealed values stay closed.
import { notify } from "./dialog.js";
import { jsonText, parseJson } from "./json.js";
import { client } from "./session.js";
import { button, bytesOf, h, json, payload, set, size } from "./ui.js";

export const SEALED = "Sealed: only the caller and the agent can read this.";
const URL_KEEP_MS = 60_000; // the browser begins the download within this time

export const isSealed = (value) => value?.$sealed !== undefined;
const hasHeader = (message, name) =>
  Object.keys(message.headers ?? {}).some((each) => each.toLowerCase() === name);
export const isSealedMessage = (message) => hasHeader(message, "mq9-sealed");

/** `hasFiles`: the broker says that references in this value are files. Otherwise they are ordinary data. */
export function valueView(value, hasFiles = false) {
  if (isSealed(value)) return h("p.empty", SEALED);
  return hasFiles ? withFiles(jsonText(value)) : json(value);
}

export function messageValueView(message) {
  if (isSealedMessage(message)) return h("p.empty", SEALED);
  const bytes = bytesOf(message);
  let text;
  try {
    text = new TextDecoder("utf-8", { fatal: true }).decode(bytes);
  } catch {
    return [
      payload(bytes),
      h(
        "div.bar",
        downloadButton("payload", bytes.length, async () => [bytes]),
      ),
    ];
  }
  return hasHeader(message, "mq9-object") || hasHeader(message, "mq9-files")
    ? withFiles(text)
    : json(text);
}

/** The fields of JSON text, with the name of each file in place of its reference, and a button for each file. */
function withFiles(text) {
  const buttons = [];
  const revive = (key, value) => {
    const file = value?.$object;
    if (!file?.id) return value;
    const name = String(value.name || file.name || key || "file");
    buttons.push(downloadButton(name, Number(file.size), () => partsOf(file)));
    return `file: ${name}`;
  };
  try {
    const fields = parseJson(text, revive);
    return [
      (typeof fields !== "string" || !buttons.length) && json(fields),
      h("div.bar.files", buttons),
    ];
  } catch {
    return json(text); // the broker does not check that it is JSON
  }
}

async function partsOf({ id, mailbox, parts }) {
  const found = [];
  for (let part = 0; part < parts; part++) {
    const { data } = await client.request(`OBJECT.GET.${mailbox}`, { id, part });
    found.push(new Blob([bytesOf({ payload: data, payload_encoding: "base64" })])); // the browser can keep a Blob on disk
  }
  return found;
}

/** The file never has the media type of its sender: as a web page, it would run with the login of the console. */
function downloadButton(name, bytes, read) {
  const view = button(`Download ${name.slice(0, 100)} (${size(bytes)})`, async () => {
    view.disabled = true;
    try {
      const href = URL.createObjectURL(
        new Blob(await read(), { type: "application/octet-stream" }),
      );
      set(h("a"), { href, download: name }).click();
      setTimeout(() => URL.revokeObjectURL(href), URL_KEEP_MS);
    } catch (failure) {
      notify(failure.message);
    }
    view.disabled = false;
  });
  return view;
}
