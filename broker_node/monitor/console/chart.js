// A line chart with axes, for the history of the brokers (/historyz).
import { clockText, ZONE } from "./time.js";
import { h, onPage, rounded, set } from "./ui.js";

const WIDTH = 1000; // of the drawing, which the browser stretches. The labels are outside of it, so that they keep their size
const HEIGHT = 100;
const TICK_S = { 600: 120, 3600: 900, 21600: 7200, 86400: 21600 }; // between two labels of the time, for each span

const pointed = new Map(); // by title: how far along the chart the pointer is; it outlasts a refresh

const short = (number) =>
  number.toLocaleString("en", { notation: "compact", maximumSignificantDigits: 3 });
const timeOf = (seconds) =>
  new Date(seconds * 1000).toLocaleTimeString("en-GB", { timeStyle: "short" });

function svg(name, attributes, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", name);
  for (const [attribute, value] of Object.entries(attributes))
    element.setAttribute(attribute, value);
  element.append(...children);
  return element;
}

/** A round number that is at least `value`, and whose half is round too. */
function top(value) {
  const power = 10 ** Math.floor(Math.log10(Math.max(value, 1)));
  return [2, 4, 6, 8, 10].map((factor) => factor * power).find((each) => each >= value);
}

/** The round times of the local clock between `start` and `end`. */
function ticks(start, end, stepS) {
  const zoneS = new Date(end * 1000).getTimezoneOffset() * 60;
  const first = Math.ceil((start - zoneS) / stepS) * stepS + zoneS;
  return Array.from(
    { length: Math.floor((end - first) / stepS) + 1 },
    (_, index) => first + index * stepS,
  );
}

/** `series`: the label of each line, by the name of its field in the points. Where no broker ran, the lines have a gap. */
export function chart(title, { now, span_s: spanS, step_s: stepS, points }, series) {
  const names = Object.keys(series);
  const highest = top(Math.max(0, ...points.flatMap((point) => names.map((name) => point[name]))));
  const start = now - spanS;
  const middle = (point) => Math.min(now, Math.max(start, point.time + stepS / 2));
  const share = (time) => (time - start) / spanS;
  const lines = names.map((name, number) => {
    const steps = points.map((point, index) => {
      const place = `${(share(middle(point)) * WIDTH).toFixed(1)},${(HEIGHT * (1 - point[name] / highest)).toFixed(1)}`;
      return point.time - points[index - 1]?.time <= 2 * stepS ? `L${place}` : `M${place}h0`;
    });
    return svg("path", { d: steps.join(""), class: `line series${number} ${name}` });
  });
  const times = ticks(start, now, TICK_S[spanS]);
  const grid = [0, 0.5, 1]
    .map((part) => `M0,${part * HEIGHT}H${WIDTH}`)
    .concat(times.map((time) => `M${share(time) * WIDTH},0V${HEIGHT}`));
  const peaks = names.map(
    (name) =>
      `${series[name]}: at most ${rounded(Math.max(0, ...points.map((point) => point[name])))}`,
  );
  const attributes = {
    viewBox: `0 0 ${WIDTH} ${HEIGHT}`,
    preserveAspectRatio: "none",
    role: "img",
  };
  const drawing = svg(
    "svg",
    { ...attributes, "aria-label": peaks.join(", ") },
    svg("path", { d: grid.join(""), class: "grid" }),
    ...lines,
  );

  const legend = h("span.legend");
  const showValues = (point, time) => {
    const values = names.map((name, number) =>
      h(
        `span.series${number}.${name}`,
        series[name],
        " ",
        h("b", point ? rounded(point[name]) : "–"),
      ),
    );
    onPage(legend).replaceChildren(h("span", time ? clockText(time * 1000) : "latest"), ...values);
  };
  const pointAt = (time) =>
    points.findLast((point) => Math.abs(middle(point) - time) <= 2 * stepS && point.time <= time);
  const showPointed = () => {
    if (!pointed.has(title)) return showValues(pointAt(now));
    const time = start + spanS * pointed.get(title);
    showValues(pointAt(time), pointAt(time)?.time ?? time);
  };
  const onpointermove = ({ currentTarget, clientX }) => {
    const box = currentTarget.getBoundingClientRect();
    pointed.set(title, (clientX - box.left) / box.width);
    showPointed();
  };
  const onpointerleave = () => {
    pointed.delete(title);
    showPointed();
  };
  set(drawing, { onpointermove, onpointerleave });
  if (!document.querySelector(".plot svg:hover")) pointed.clear();
  showPointed();

  const timeLabels = times.map((time) => {
    const label = h("span", timeOf(time));
    label.style.left = `${share(time) * 100}%`;
    return label;
  });
  const valueLabels = [highest, highest / 2, 0].map((value) => h("span", short(value)));
  return h(
    "figure",
    h("figcaption", h("span.zone", ZONE), h("b", title), legend),
    h("div.plot", h("div.values", valueLabels), drawing, h("div.times", timeLabels)),
  );
}
