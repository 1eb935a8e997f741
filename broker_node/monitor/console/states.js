// The groups of task states, as in mq9/protocol/task_states.py. A test compares them.
export const ASKING = ["input-required", "auth-required"];
export const OPEN = ASKING.concat("submitted", "working");
export const ENDED = ["completed", "failed", "rejected", "canceled"];
export const UNFINISHED = ENDED.filter((state) => state !== "completed");
