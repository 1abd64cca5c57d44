// Receives the state of the mesh from the page's server once a second, and displays it.

import { addLoss, drawLoss, forget } from "./chart.js";
import { byId, duration, html, keyed, loss, rows, say, size } from "./dom.js";
import { drawGraph } from "./graph.js";

const NEWS_MAX = 50;
const NEIGHBOURS_NAMED = 8;
const WORST_FIRST = ["dead", "suspect", "unknown", "behind", "alive"];
let news = [];
let latest;

const stream = new EventSource("events");
// A restarted server sends everything again.
stream.addEventListener("open", () => {
  forget();
  news = [];
});
stream.addEventListener("error", () => line("bad", "the dashboard's server does not respond"));
stream.addEventListener("message", (event) => show(JSON.parse(event.data)));

for (const control of ["find", "order"]) {
  byId(control).addEventListener("input", () => latest && drawMembers(latest));
}

// The short word is read aloud when it changes, the sentence with its seconds is not.
function line(kind, text, sentence = "") {
  byId("line").className = `pill ${kind}`;
  say(byId("line"), text);
  byId("state").className = kind;
  say(byId("state"), sentence);
}

function show({ mesh, entries }) {
  for (const entry of entries) {
    if (entry.loss) addLoss(entry.loss);
    else news.unshift(entry);
  }
  news.length = Math.min(news.length, NEWS_MAX);
  drawNews();
  if (mesh.trouble) {
    line("bad", mesh.trouble);
    return;
  }
  latest = mesh;
  const { committing, sentence } = mesh.state;
  line(committing ? "good" : "bad", committing ? "live" : "no new checkpoints", sentence);
  const { id, version, parameters } = mesh;
  say(byId("mesh"), `mesh ${id.slice(0, 12)}, ${parameters.toLocaleString("en")} parameters, Shoal ${version}`);
  drawTiles(mesh);
  drawGraph(mesh);
  drawLoss(mesh);
  drawMembers(mesh);
  drawFlight(mesh);
  drawTraffic(mesh);
  drawCheckpoints(mesh);
  drawQuestions(mesh);
}

function drawTiles(mesh) {
  const alive = mesh.members.filter((member) => member.state === "alive").length;
  const sent = mesh.bytes.reduce((sum, each) => sum + each.sent, 0);
  const speed = mesh.members.reduce((sum, member) => sum + member.tokens_per_second, 0);
  const view = `${mesh.epoch}, ${mesh.view}${mesh.view_active ? "" : " (changing)"}`;
  const age = mesh.committed_s < 0 ? "signed by a quorum" : `${duration(mesh.committed_s)} ago`;
  const tiles = [
    ["Members alive", `${alive} of ${mesh.members.length}`, "as the others see them", alive < mesh.members.length && "bad"],
    ["Checkpoint", mesh.height, age],
    ["Shared model’s loss", loss(mesh.loss), "on text held out of training"],
    ["Tokens a second", Math.round(speed).toLocaleString("en"), "of all that answer"],
    ["Quorum", `${mesh.quorum} of ${mesh.validators}`, "validators that must sign"],
    ["Epoch, view", view, "changes of members, of the leader"],
    ["Sent so far", size(sent), "by all that answer"],
  ];
  if (mesh.privacy) {
    const { epsilon, limit, rounds_left: left } = mesh.privacy;
    const meaning = `epsilon, lasts ${left} more rounds`;
    tiles.push(["Privacy spent", `${epsilon.toFixed(2)} of ${limit}`, meaning, !left && "bad"]);
  }
  keyed(byId("tiles"), tiles, ([name]) => name, ([name]) => {
    const tile = html("div");
    tile.append(say(html("dt"), name), html("dd"));
    tile.lastElementChild.append(html("span"), html("small"));
    return tile;
  }, (tile, [, value, meaning, kind]) => {
    tile.className = kind || "";
    say(tile.lastElementChild.firstElementChild, value);
    say(tile.lastElementChild.lastElementChild, meaning);
  });
}

function inOrder(members) {
  const sought = byId("find").value.trim().toLowerCase();
  const by = byId("order").value;
  const rank = (member) => (by === "state" ? WORST_FIRST.indexOf(member.shown) : by === "loss" ? -member.loss : member[by]);
  const byName = (a, b) => a.name.localeCompare(b.name, "en", { numeric: true });
  return members
    .filter((member) => `${member.name} ${member.id} ${member.words}`.toLowerCase().includes(sought))
    .sort((a, b) => (by === "name" ? 0 : rank(a) - rank(b)) || byName(a, b));
}

function drawMembers(mesh) {
  const names = new Map(mesh.members.map((member) => [member.id, member.name]));
  const neighbours = (id) => {
    const linked = mesh.links.filter((link) => link.up && (link.a === id || link.b === id));
    if (linked.length > NEIGHBOURS_NAMED) return linked.length;
    return linked.map((link) => names.get(link.a === id ? link.b : link.a)).join(", ");
  };
  const note = (member) => {
    if (!member.answers) return "cannot be queried from here";
    const through = member.through.map((id) => names.get(id) ?? id.slice(0, 8)).join(", ");
    return [member.metrics, through && `some members reach it through ${through}`].filter(Boolean).join("; ");
  };
  rows(byId("members"), inOrder(mesh.members), (member) => member.id, (member) => [
    { text: `${member.name} (${member.role})`, kind: "name" },
    { text: member.words, kind: `state ${member.shown}` },
    neighbours(member.id) || "none",
    { text: member.round || "–", kind: "n" },
    { text: loss(member.loss), kind: "n" },
    { text: Math.round(member.tokens_per_second).toLocaleString("en"), kind: "n" },
    { text: member.height, kind: "n" },
    { text: size(member.sent), kind: "n" },
    { text: size(member.received), kind: "n" },
    { text: member.why || note(member), kind: "words" },
  ]);
}

function drawFlight(mesh) {
  const wanted = mesh.rounds_per_checkpoint;
  say(byId("flight-title"), `Deltas in flight, to checkpoint ${mesh.height + 1}`);
  say(byId("waiting"), `waiting for it, due from ${wanted}`);
  rows(byId("flight"), mesh.members, (member) => member.id, (member) => [
    member.name,
    { text: member.newest || "–", kind: "n" },
    { text: member.newest ? `${member.held_by} of ${mesh.answering}` : "–", kind: "n" },
    {
      text: member.pending,
      kind: "share",
      share: member.pending / wanted,
    },
  ]);
}

function drawTraffic(mesh) {
  const sent = mesh.bytes.reduce((sum, each) => sum + each.sent, 0) || 1;
  rows(byId("traffic"), mesh.bytes, (each) => each.kind, (each) => [
    each.kind,
    { text: size(each.sent), kind: "n" },
    { text: size(each.received), kind: "n" },
    { text: `${((100 * each.sent) / sent).toFixed(1)} %`, kind: "share", share: each.sent / sent },
  ]);
}

function drawCheckpoints(mesh) {
  const names = new Map(mesh.members.map((member) => [member.id, member.name]));
  const signers = (each) =>
    each.signers.map((id) => names.get(id) ?? id.slice(0, 8)).sort().join(", ");
  rows(byId("checkpoints"), mesh.checkpoints, (each) => each.height, (each) => [
    each.height,
    { text: each.round, kind: "n" },
    { text: loss(each.loss), kind: "n" },
    each.height === mesh.best ? "best" : "",
    { text: each.deltas, kind: "n" },
    each.roots === 1
      ? { text: each.root.slice(0, 12), kind: "root" }
      : { text: `${each.roots} DIFFERENT ROOTS`, kind: "state dead" },
    signers(each) || `${each.signatures} validators`,
  ]);
}

function drawQuestions(mesh) {
  byId("questions").hidden = !mesh.examples.length;
  rows(byId("questions"), mesh.examples, (each) => each.question, (each) => [
    each.question,
    { text: each.before, kind: "words" },
    { text: each.now, kind: "words" },
    { text: each.wanted, kind: "words" },
  ]);
}

function drawNews() {
  const list = byId("news");
  keyed(list, news, (entry) => entry.number, (entry) => {
    const item = html("li", entry.tone);
    const at = new Date(entry.at * 1000);
    const time = say(html("time"), at.toLocaleTimeString("en-GB"));
    time.dateTime = at.toISOString();
    item.append(time, " ", entry.text);
    return item;
  }, () => {});
  // Set after the first entries, so that screen readers only announce later ones.
  requestAnimationFrame(() => list.setAttribute("aria-live", "polite"));
}
