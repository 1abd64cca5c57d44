// The site's jobs, and for each dataset a comparison of the models that were trained on it.

import { EDGE, exact, legendEntry, range, tickMarks, ticks } from "./chart.js";
import { byId, count, html, keyed, loss, rows, say, set, svg } from "./dom.js";

const HEIGHT = 220;
const TONES = { proposed: "unknown", queued: "unknown", running: "alive", waiting: "suspect", finished: "ended", stopped: "suspect", failed: "dead" };
let view = { jobs: [], comparisons: [] };

addEventListener("resize", () => drawJobs());

export const countJobs = (holds) => view.jobs.filter(holds).length;

export function drawJobs(now = view) {
  view = now;
  byId("jobs").hidden = !view.jobs.length && !view.trouble;
  say(byId("jobs-trouble"), view.trouble ?? "");
  rows(byId("jobs"), view.jobs, (job) => job.id, (job) => [
    job.name,
    { text: job.state, kind: `state ${TONES[job.state]}` },
    { text: job.awaits_decision ? "awaits your decision" : job.decision, kind: job.awaits_decision ? "asked" : "" },
    job.kind,
    job.dataset,
    { text: `${job.proposer}\n${job.proposed_at}`, kind: "words lines" },
    { text: job.sites.join("\n"), kind: "words lines" },
    { text: job.note, kind: "words" },
  ]);
  const template = byId("comparison").content.firstElementChild;
  keyed(byId("comparisons"), view.comparisons, (each) => each.dataset, () => template.cloneNode(true), drawComparison);
}

function drawComparison(section, { dataset, metrics, rows: results, curves }) {
  const title = `Results on ${dataset}`;
  say(section.querySelector("h2"), title);
  set(section.querySelector(".scroll"), { "aria-label": title }).hidden = !results.length;
  const heads = ["job", ...metrics, "validation data of"];
  keyed(section.querySelector("thead tr"), [...heads.entries()], String, ([index, name]) =>
    set(say(html("th", index && index <= metrics.length ? "n" : ""), name), { scope: "col" }), () => {});
  // The columns change when a job with other metrics finishes.
  rows(section, results, ({ name }) => `${name} ${metrics}`, ({ name, values, scope }) =>
    [name, ...values.map((text) => ({ text: text || "–", kind: "n" })), { text: scope, kind: "words" }]);
  section.querySelector("figure").hidden = !curves.length;
  if (curves.length) drawCurves(section.querySelector("figure"), curves);
}

function drawCurves(figure, curves) {
  const chart = figure.querySelector("svg");
  const [across, down, lines] = chart.children;
  const points = curves.flatMap((curve) => curve.points);
  const [first, last] = range(points.map(([amount]) => amount), 0.015);
  const [low, high] = range(points.map(([, value]) => value), 0.06);
  const [width, bottom] = [chart.clientWidth || 560, HEIGHT - EDGE.bottom];
  const right = width - EDGE.right;
  const x = (amount) => (EDGE.left + ((amount - first) / (last - first)) * (right - EDGE.left)).toFixed(1);
  const y = (value) => (bottom - ((value - low) / (high - low)) * (bottom - EDGE.top)).toFixed(1);
  const named = ({ name, points }) => `${name} ${loss(points.at(-1)[1])}`;
  set(chart, { viewBox: `0 0 ${width} ${HEIGHT}`, height: HEIGHT, "aria-label": `Validation loss: ${curves.map(named).join("; ")}` });
  tickMarks(across, ticks(low, high, 4), exact, (tick) => ({ x1: EDGE.left, x2: right, y1: y(tick), y2: y(tick) }),
    (tick) => ({ x: EDGE.left - 8, y: y(tick), class: "left" }));
  tickMarks(down, ticks(Math.max(0, first), last, width / 100).filter(Number.isInteger), count,
    (tick) => ({ x1: x(tick), x2: x(tick), y1: bottom, y2: bottom + 4 }), (tick) => ({ x: x(tick), y: HEIGHT - 8 }));
  // The dashes tell the lines apart without their colours.
  const kind = (curve) => `line s${curves.indexOf(curve)} d${curves.indexOf(curve) % 3}`;
  keyed(lines, curves, (curve) => curve.name, () => svg("path"), (path, curve) => {
    set(path, { class: kind(curve), d: `M${curve.points.map(([amount, value]) => `${x(amount)} ${y(value)}`).join("L")}h0` });
  });
  keyed(figure.querySelector(".legend"), curves, (curve) => curve.name, legendEntry, (entry, curve) => {
    set(entry.querySelector("path"), { class: kind(curve) });
    say(entry.lastElementChild, named(curve));
  });
}
