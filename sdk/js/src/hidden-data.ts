/** Finds the instances whose data JSON omits: it has neither private fields nor getters of a class. */

const warnedClasses = new WeakSet<object>();

/** What JSON omits of an object without `toJSON`, for people. Empty if nothing shows a loss. */
export function hiddenDataOf(value: object, keys: string[]): string {
  const members = classMembersOf(value);
  if (!members.length) return "";
  const owner = value.constructor?.name || "an instance";
  // A getter beside a field such as `_cents` is missing for the receiver too.
  const getters = members.filter(([name, { get }]) => get && !keys.includes(name));
  if (getters.length) return `${getters.map(([name]) => name).join(", ")} of ${owner}`;
  return keys.length ? "" : `any private fields of ${owner}`;
}

/** The last prototype is `Object.prototype`, possibly that of another realm. */
function classMembersOf(value: object): [string, PropertyDescriptor][] {
  const prototype = Object.getPrototypeOf(value);
  if (!prototype || !Object.getPrototypeOf(prototype)) return [];
  const own = Object.entries(Object.getOwnPropertyDescriptors(prototype));
  return [...own, ...classMembersOf(prototype)];
}

export function hiddenDataText(what: string): string {
  return `JSON omits ${what}: give the class a \`toJSON\`, or use a plain object`;
}

/** Warn once for each class. It is no error, because the receiver may need only the other fields. */
export function warnOfHiddenData(what: string, value: object): void {
  const prototype = Object.getPrototypeOf(value);
  if (warnedClasses.has(prototype)) return;
  warnedClasses.add(prototype);
  console.warn(`mq9: ${hiddenDataText(what)}`);
}
