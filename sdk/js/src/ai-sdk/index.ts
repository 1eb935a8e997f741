/** Runs agents of the AI SDK as tasks: `me.work(agentWorker(agent))`. docs/connect/ai-sdk.md is the manual. */

export type { Budget } from "../frameworks/budget.js";
export { type ChatHandlerOptions, chatHandler } from "./chat/handler.js";
export type { ChatBody } from "./chat/protocol.js";
export { hasAnswers, Mq9ChatTransport, type Mq9ChatTransportOptions } from "./chat/transport.js";
export { type AgentOptions, type AgentResult, agentWorker, runAgent } from "./runner.js";
export type { Tracer } from "./spans.js";
export { agentTool } from "./tools.js";
