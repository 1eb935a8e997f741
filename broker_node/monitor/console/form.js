// A form for a JSON Schema. A *control* is {view, read}: `read` returns its value, or undefined if it is empty.
import { jsonText, parseJson } from "./json.js";
import { enumOf, isObject, isSame, listIn, membersOf, ownValue } from "./schema.js";
import { problemOf, resolved } from "./schema.js";
import { button, h, hasHiddenCharacters, set } from "./ui.js";

// Beyond these bounds, objects and lists are written as JSON.
const CONTROLS_MAX = 300;
const DEPTH_MAX = 5;
// For each format of a text: an example, and its shape.
const FORMATS = {
  __proto__: null,
  date: ["2030-12-31", /^\d{4}-(0[1-9]|1[0-2])-(0[1-9]|[12]\d|3[01])$/],
  "date-time": ["2030-12-31T17:30:00Z", /^\d{4}-\d\d-\d\d[T ]\d\d:\d\d/i],
  time: ["17:30:00", /^\d\d:\d\d/],
  decimal: ["12.50", /^[+-]?(\d+\.?\d*|\.\d+)(e[+-]?\d+)?$/i],
  email: ["ada@example.org", /.@./],
  uuid: ["123e4567-e89b-12d3-a456-426614174000", /^(-?[\da-f]{4}){8}$/i],
};

export const plain = (value) => (typeof value === "string" ? value : jsonText(value));
export const labelOf = (value) => (value === true ? "Yes" : value === false ? "No" : plain(value));

/** A text has quotes only if it could be taken for another value, such as "25", "null" or an empty one. */
export function valueText(value) {
  const isPlainText =
    typeof value === "string" &&
    value === value.trim() &&
    !/^($|["[{]|(-?\d[\d.eE+-]*|true|false|null)$)/.test(value);
  return isPlainText ? value : jsonText(value);
}

const textIn = (value) => (typeof value === "string" ? value : "");
const hintView = (schema) => h("span.hint", textIn(schema.description));

/** A field for `fieldView`, whose value is JSON text. `preset` fills it in. */
export function schemaField(root, label, preset) {
  const form = { root, controls: 0 };
  const fields = control(root, { form, label, name: "", preset, depth: 0, isRequired: true });
  const text = set(h("textarea"), { rows: 8 });
  const asJson = set(h("label", `${label} as JSON`, text), { hidden: true });
  const toggle = checkbox("Write JSON instead", false, (isChecked) => {
    [fields.view.hidden, asJson.hidden] = [isChecked, !isChecked];
    try {
      text.value ||= jsonText(fields.read());
    } catch {
      // The fields are incomplete, so the person begins with an empty text.
    }
  });
  const view = h("div.fields", fields.view, asJson, toggle);
  const read = () => {
    for (const each of view.querySelectorAll("[aria-invalid]")) each.ariaInvalid = null;
    if (asJson.hidden) return jsonText(fields.read());
    const problem = problemOf(jsonIn(text, label), root, root, "");
    if (problem) throw invalid(text, problem);
    return text.value.trim();
  };
  return { name: "answer", view, read };
}

const invalid = (input, problem) => Object.assign(new Error(`${problem}.`), { input });

function jsonIn(input, label) {
  try {
    return parseJson(input.value);
  } catch (failure) {
    throw invalid(input, `${label} is not JSON: ${failure.message}`);
  }
}

function checkbox(label, checked, onChange) {
  const box = set(h("input"), { type: "checkbox", checked, onchange: () => onChange(box.checked) });
  return h("label.check", box, label);
}

/** The schema without its alternative null, for which an empty field stands. */
function withoutNull(schema, root) {
  const types = listIn(schema.type).filter((each) => each !== "null");
  if (types.length === 1) return { ...schema, type: types[0] };
  const members = membersOf(schema)
    .map((each) => resolved(each, root))
    .filter((each) => each.type !== "null");
  if (members.length === 1) return { ...members[0], ...schema };
  const hasOnlyChoices = members.length > 0 && members.every((each) => enumOf(each).length);
  return hasOnlyChoices ? { ...schema, enum: members.flatMap(enumOf) } : schema;
}

const hasFilledDefault = (schema) =>
  ![undefined, null, "", []].some((empty) => isSame(schema.default, empty));

/** The control for a part of the schema. Its `read` throws if the value does not fit. */
function control(part, place) {
  const { form, label, isRequired } = place;
  const schema = withoutNull(resolved(part, form.root), form.root);
  const isNullable = !problemOf(null, part, form.root, label);
  const preset = place.preset === undefined ? (schema.default ?? schema.const) : place.preset;
  const own = { ...place, preset, canBeEmpty: isNullable || !isRequired };
  const { view, read } = builderFor(schema, own)(schema, own);
  // An empty optional field is omitted, unless the agent would then use a default that the person has deleted.
  const emptyValue = () => {
    if (isNullable && (isRequired || hasFilledDefault(schema))) return null;
    return schema.type === "string" && schema.default && !enumOf(schema).length ? "" : undefined;
  };
  const readChecked = () => {
    const given = read();
    const value = given === undefined ? emptyValue() : given;
    if (!isRequired && value === undefined) return undefined;
    const problem =
      value === undefined ? `${label} needs a value` : problemOf(value, part, form.root, label);
    if (problem) throw invalid(view.querySelector("input, select, textarea, button"), problem);
    return value;
  };
  return { view, read: readChecked };
}

function builderFor(schema, { form, depth, canBeEmpty }) {
  const canNest = ++form.controls < CONTROLS_MAX && depth < DEPTH_MAX;
  if (enumOf(schema).length || schema.type === "boolean") return choiceControl;
  if (canNest && isObject(schema.properties) && Object.keys(schema.properties).length)
    return canBeEmpty && depth > 0 ? optionalObjectControl : objectControl;
  if (canNest && isObject(schema.items) && !schema.prefixItems) return listControl;
  return schema.type === "string" ? textControl : valueControl;
}

function labelled(input, schema, { label, name, canBeEmpty }) {
  set(input, { name: name || "answer", "aria-required": !canBeEmpty });
  const title = h("span", label, canBeEmpty && " (optional)");
  return h("label", title, input, codesView(input), hintView(schema));
}

/** A field cannot show hidden characters, which a default of the agent can contain. This line does. */
function codesView(input) {
  const view = h("span.hint");
  const update = () =>
    view.replaceChildren(...(hasHiddenCharacters(input.value) ? [h("span", input.value)] : []));
  input.addEventListener("input", update);
  update();
  return view;
}

function choiceControl(schema, place) {
  const choices = enumOf(schema).length ? enumOf(schema) : [true, false];
  const select = h(
    "select",
    ["", ...choices].map((each) => h("option", labelOf(each))),
  );
  select.selectedIndex = 1 + choices.findIndex((each) => isSame(each, place.preset));
  return { view: labelled(select, schema, place), read: () => choices[select.selectedIndex - 1] };
}

function textControl(schema, place) {
  const [example = "", shape] = FORMATS[textIn(schema.format)] ?? [];
  const input = set(h("textarea"), { rows: 1, value: textIn(place.preset), placeholder: example });
  const read = () => {
    const text = shape ? input.value.trim() : input.value;
    if (!text) return undefined;
    if (shape && !shape.test(text))
      throw invalid(input, `${place.label} must look like ${example}`);
    if (!matches(text, textIn(schema.pattern)))
      throw invalid(input, `${place.label} must match ${schema.pattern}`);
    return text;
  };
  return { view: labelled(input, schema, place), read };
}

/** Languages differ in their patterns, so a value that is written as JSON is not matched. */
function matches(text, pattern) {
  // In Python, classes such as \w cover all alphabets.
  if (/\\[wdb]/i.test(pattern) && /\P{ASCII}/u.test(text)) return true;
  try {
    return new RegExp(pattern, "u").test(text);
  } catch {
    return true;
  }
}

/** A number, or any other JSON value. What is not JSON counts as text. */
function valueControl(schema, place) {
  const isNumeric = ["integer", "number"].includes(schema.type);
  const input = set(h(isNumeric ? "input" : "textarea"), {
    value: place.preset == null ? "" : valueText(place.preset),
    placeholder: isNumeric ? schema.type : "JSON",
  });
  const read = () => {
    const text = input.value.trim();
    if (/^[[{]/.test(text)) return jsonIn(input, place.label);
    try {
      return parseJson(text);
    } catch {
      return text || undefined;
    }
  };
  return { view: labelled(input, schema, place), read };
}

function objectControl(schema, { form, label, name, preset, depth }) {
  const required = listIn(schema.required);
  const controls = Object.entries(schema.properties).map(([key, part]) => ({
    key,
    ...control(part, {
      form,
      label: textIn(part?.title) || key,
      name: `${name}/${key}`, // a plain name, such as `append`, would hide a method of the form
      preset: ownValue(preset, key),
      depth: depth + 1,
      isRequired: required.includes(key),
    }),
  }));
  const views = [hintView(schema), controls.map((each) => each.view)];
  const read = () => {
    const entries = controls.map((each) => [each.key, each.read()]);
    return Object.fromEntries(entries.filter(([, value]) => value !== undefined));
  };
  return { view: depth ? h("fieldset", h("legend", label), views) : h("div", views), read };
}

/** Its fields appear on request, which also ends a recursive schema. */
function optionalObjectControl(schema, place) {
  let fields;
  const content = h("div");
  const show = (isShown) => {
    fields = isShown ? objectControl(schema, place) : undefined;
    content.replaceChildren(fields?.view ?? "");
  };
  show(isObject(place.preset));
  const view = h("div", checkbox(`With ${place.label}`, Boolean(fields), show), content);
  return { view, read: () => fields?.read() };
}

function listControl(schema, { form, label, name, preset, depth, canBeEmpty, isRequired }) {
  const items = new Set();
  let added = 0;
  const add = (value) => {
    const place = { label: `${label} ${++added}`, name: `${name}/${added}`, depth: depth + 1 };
    const item = control(schema.items, { ...place, form, preset: value, isRequired: true });
    const remove = button("Remove", () => {
      items.delete(item);
      row.remove();
      more.focus();
    });
    const row = h("div.item", item.view, set(remove, { "aria-label": `Remove ${place.label}` }));
    items.add(item);
    more.before(row);
    return row;
  };
  const more = button("Add", () => add().querySelector("input, select, textarea, button").focus());
  const view = h("fieldset", h("legend", label), hintView(schema), more);
  const hasHiddenDefault = !isRequired && preset === undefined && !("default" in schema);
  if (hasHiddenDefault) view.append(h("p.hint", "Without items, the agent uses its default."));
  for (const each of listIn(preset)) add(each);
  const read = () => {
    const mustBeSent = isRequired ? Array.isArray(preset) : hasFilledDefault(schema);
    const isAbsent = canBeEmpty && !items.size && !mustBeSent;
    return isAbsent ? undefined : [...items].map((each) => each.read());
  };
  return { view, read };
}
