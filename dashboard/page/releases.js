// The site's releases: each name with its current version, its proposals and its history.

import { byId, keyed, say, set } from "./dom.js";
import { capital, drawStatements } from "./job.js";
import { jobLink } from "./jobs.js";

const copyOf = (template) => byId(template).content.firstElementChild.cloneNode(true);

export function drawReleases(releases) {
  keyed(byId("releases"), releases, (each) => each.name, () => copyOf("release"), (section, release) => {
    say(section.querySelector("h2"), `Release ${release.name}`);
    say(section.querySelector("p"), capital(release.summary)).classList.toggle("note", release.awaits_decision);
    // A step that the user has opened or closed stays so, until another version takes effect.
    keyed(section.lastElementChild, release.steps, (step) => `${step.id} ${step.is_open}`,
      (step) => Object.assign(copyOf("step"), { open: step.is_open }), drawStep);
  });
}

function drawStep(details, { title, statements, job }) {
  say(details.querySelector("summary"), capital(title));
  drawStatements(details, statements);
  const link = details.querySelector("a");
  link.hidden = !job;
  if (job) set(say(link, `Open job ${job}`), { href: jobLink(job).href });
}
