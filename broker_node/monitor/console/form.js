// A form for a JSON Schema: its fields, or the same value as JSON text. controls.js has the fields.
import { checkbox, control, invalid, jsonIn } from "./controls.js";
import { jsonText, parseTyped, valueText } from "./json.js";
import { defaultedIn, hasSecret, isObject, isSame, ownValue } from "./schema.js";
import { problemOf, withDigitsKept } from "./schema.js";
import { h, set } from "./ui.js";

export { labelOf, plain, valueText } from "./json.js";

/** A field for `fieldView`, whose value is JSON text. `preset` fills it in. */
export function schemaField(schema, label, preset) {
  const form = new SchemaForm(schema, label, preset);
  return {
    name: "answer",
    schema,
    view: form.view,
    read: () => form.read(),
    entry: () => form.entry(),
    restore: (entry) => form.restore(entry),
  };
}

class SchemaForm {
  #root;
  #label;
  #preset;
  #fields;
  #text = set(h("textarea"), { rows: 8 });
  #textOfFields = ""; // while the person has not changed it, the fields stay as they were
  #defaults = h("span.hint");
  #problem = set(h("p.problem"), { role: "alert" });
  #asJson;
  #toggle = checkbox("Write JSON instead", false, (wantsJson) => this.#switchTo(wantsJson));

  constructor(root, label, preset) {
    [this.#root, this.#label, this.#preset] = [root, label, preset];
    this.#fields = this.#newFields({ preset });
    this.#asJson = h("label", `${label} as JSON`, this.#text, this.#defaults);
    this.#text.addEventListener("input", () => this.#describeText());
    this.view = h("div.fields", this.#fields.view, this.#asJson, this.#toggle.view);
    this.#show(false);
  }

  read() {
    for (const each of this.view.querySelectorAll("[aria-invalid]")) each.ariaInvalid = null;
    if (this.#asJson.hidden) return this.#asSent(this.#fields.read());
    const value = jsonIn(this.#text, this.#label);
    const problem = problemOf(value, this.#root, this.#root, "");
    if (problem) throw invalid(this.#text, problem);
    return this.#asSent(value);
  }

  /** The text is not part of it if it can contain a password. */
  entry() {
    const hasText = !this.#asJson.hidden && !hasSecret(this.#root, this.#root);
    return { fields: this.#fields.entry(), text: hasText ? this.#text.value : null };
  }

  restore({ fields, text }) {
    this.#replaceFields(this.#newFields({ preset: this.#preset }));
    this.#fields.restore(fields);
    this.#writeText();
    if (text !== null) this.#text.value = text;
    this.#show(text !== null);
  }

  #asSent(value, indent) {
    return jsonText(withDigitsKept(value, this.#root, this.#root), indent);
  }

  #newFields(given) {
    const form = { root: this.#root, controls: 0 };
    const place = { form, label: this.#label, name: "", depth: 0, isRequired: true };
    return control(this.#root, { ...place, ...given });
  }

  #replaceFields(fields) {
    this.#fields.view.replaceWith(fields.view);
    this.#fields = fields;
  }

  #show(isJson) {
    this.#fields.view.hidden = this.#toggle.box.checked = isJson;
    this.#asJson.hidden = !isJson;
    this.#describeText();
  }

  #switchTo(wantsJson) {
    try {
      if (wantsJson) this.#writeText();
      else this.#readText();
      this.#show(wantsJson);
    } catch (failure) {
      this.#show(true);
      this.#problem.replaceChildren(h("span", failure.message));
      this.view.append(this.#problem);
    }
  }

  #writeText() {
    this.#text.value = this.#textOfFields = this.#asSent(this.#fields.present(), 2) ?? "";
  }

  /** Fill in the fields from the text. Throws if they would lose a part of it. */
  #readText() {
    if (this.#text.value === this.#textOfFields) return;
    const value = this.#text.value.trim() ? jsonIn(this.#text, this.#label) : undefined;
    const fields = this.#newFields({ preset: value, isAsGiven: true });
    const [given, shown] = [value, fields.present()].map((each) =>
      withDigitsKept(each, this.#root, this.#root),
    );
    const lost = lostPart(given, shown, [this.#label]);
    if (lost)
      throw new Error(`The fields cannot show ${lost.join(" › ")}. Change it, or send the JSON.`);
    this.#replaceFields(fields);
  }

  /** Name the defaults that the agent uses for what the text leaves out. */
  #describeText() {
    this.#problem.remove();
    let value;
    try {
      value = parseTyped(this.#text.value);
    } catch {
      // Such a text cannot be sent.
    }
    const texts = defaultedIn(value, this.#root, this.#root).map(([name, schema]) =>
      "default" in schema ? `${name}: ${valueText(schema.default)}` : `${name}: not shown`,
    );
    const hint = texts.length ? `The agent adds its defaults. ${texts.join("; ")}` : "";
    this.#defaults.replaceChildren(...h("span", hint).childNodes);
  }
}

/**
 * The path of the first part of `given` that `shown` lacks, if there is one. An empty part loses
 * nothing.
 */
function lostPart(given, shown, path) {
  const isEmpty = given === undefined || given === null || given === "";
  if (isEmpty || isSame(given, shown)) return undefined;
  const isAlike = Array.isArray(given) ? Array.isArray(shown) : isObject(given) && isObject(shown);
  if (!isAlike) return path;
  const parts = Array.isArray(given)
    ? given.map((each, at) => [at + 1, each, shown[at]])
    : Object.entries(given).map(([name, each]) => [name, each, ownValue(shown, name)]);
  return parts.map(([name, one, other]) => lostPart(one, other, [...path, name])).find(Boolean);
}
