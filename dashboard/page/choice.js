// Which of the selected jobs is better. Only scores on the same rows can say that.

import { byId, heads, keyed, prose, rows, say, set } from "./dom.js";
import { ask, refresh } from "./server.js";

const SHOWN_MAX = 3;

const linkTo = (link, name) => set(say(link, name), { href: `/jobs/${encodeURIComponent(name)}/` });

// `names` are the selected jobs that have a model, and `evaluations` the newest first.
export function drawVerdicts(place, dataset, names, evaluations) {
  place.hidden = names.length < 2;
  // An evaluation compares its other models with its first one.
  const useful = evaluations.filter(({ models: [first, ...others] }) =>
    names.includes(first) && others.some((each) => each !== first && names.includes(each)));
  keyed(place.querySelector(".verdicts"), useful.slice(0, SHOWN_MAX), (each) => `${each.job} ${names}`,
    () => byId("verdict").content.firstElementChild.cloneNode(true), (table, each) => drawVerdict(table, each, names));
  const offer = place.querySelector("form");
  offer.hidden = useful.slice(0, SHOWN_MAX).some(({ models }) => names.every((name) => models.includes(name)));
  say(offer.firstElementChild, `Jobs ${new Intl.ListFormat("en-GB").format(names)} have not ${names.length > 2 ? "all " : ""}been scored on the same rows. Their validation results do not show which is better.`);
  if (offer.dataset.names !== String(names)) offer.querySelector("[role=status]").replaceChildren();
  offer.dataset.names = names;
  offer.onsubmit = (event) => score(event, dataset, names.toReversed());
}

function drawVerdict(table, { job, dataset, models, places }, names) {
  const shown = [...models.keys()].filter((index) => names.includes(models[index]));
  linkTo(table.querySelector("a"), job);
  say(table.querySelector("span"), dataset);
  heads(table, ["data of", "records", "metric", ...shown.map((index) => models[index]), "verdict"], (index) => (index === 1 ? "n" : ""));
  rows(table, [...places.entries()], ([index]) => index, ([, { sites, records, metric, values, verdicts }]) => {
    const clear = shown.filter((index) => ["better", "worse"].includes(verdicts[index]));
    const pairs = clear.map((index) => (verdicts[index] === "better" ? [index, 0] : [0, index]));
    const isBetter = (index) => pairs.some(([winner]) => winner === index) && !pairs.some(([, loser]) => loser === index);
    const sentences = pairs.map(([winner, loser]) => `${models[winner]} is better${shown.length > 2 ? ` than ${models[loser]}` : ""}`);
    const tie = `no clear difference${shown.length > 2 ? ` from ${models[0]}` : ""}`;
    return [
      { text: sites, kind: "sites" },
      { text: records || "–", kind: "n" },
      metric,
      ...shown.map((index) => ({ text: values[index], kind: isBetter(index) ? "better" : "" })),
      { text: sentences.join("; ") || tie, kind: "words" },
    ];
  });
}

async function score(event, dataset, models) {
  event.preventDefault();
  const { target: form, submitter: button } = event;
  const [status, buttons] = [form.querySelector("[role=status]"), form.querySelectorAll("button")];
  for (const each of buttons) each.disabled = true;
  say(set(status, { class: "" }), "Proposing the evaluation …");
  try {
    const { name, lines } = await (await ask("/score", { dataset, models, everywhere: button.value === "everywhere" })).json();
    status.replaceChildren("Proposed job ", linkTo(document.createElement("a"), name), ". Its result will appear here. ", lines.join(" "));
  } catch (error) {
    delete status.dataset.text;
    prose(set(status, { class: "problem" }), error.message);
  }
  await refresh();
  for (const each of buttons) each.disabled = false;
}
