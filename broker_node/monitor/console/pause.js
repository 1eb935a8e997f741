// Pauses and resumes the delivery of a mailbox.
import { askButton, client, notify } from "./session.js";
import { ago, h } from "./ui.js";

const FIELDS = [
  { label: "Reason (optional)", name: "reason" },
  { label: "Resume automatically at (optional)", name: "until", type: "datetime-local" },
];

/** `box`: the reply of MAILBOX.INFO. */
export function pauseButton(address, box, refresh) {
  if (box.delivery_pause || box.isPartial) return null;
  const pause = async ({ reason, until }) => {
    const end = until ? { until: Date.parse(until) / 1000 } : {};
    await client.request(`MAILBOX.PAUSE.${address}`, { reason, ...end });
    notify("Delivery paused.");
    refresh();
  };
  const text = "The mailbox still accepts work, but delivers none until you resume it.";
  return askButton("Pause delivery", text, "Pause delivery", pause, { fields: FIELDS });
}

export function pauseNotice(address, { delivery_pause: pause }, refresh) {
  if (!pause) return null;
  const resume = async () => {
    await client.request(`MAILBOX.RESUME.${address}`);
    notify("Delivery resumed.");
    refresh();
  };
  const end = pause.until_ms ? new Date(pause.until_ms).toLocaleString() : "somebody resumes it";
  return h(
    "section.verdict.warn",
    h("h2", "Delivery is paused"),
    h("p", pause.reason),
    h("p.hint", "Paused ", ago(pause.since_ms), `, until ${end}.`),
    askButton("Resume delivery", "Workers get the waiting work.", "Resume delivery", resume),
  );
}
