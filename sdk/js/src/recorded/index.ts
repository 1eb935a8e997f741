/** Makes an agent of any framework durable: its requests to models and its tools become steps. */

export type { Budget } from "../frameworks/budget.js";
export { type RecordedOptions, recorded } from "./fetch.js";
export { type ToolOptions, tool } from "./tool.js";
