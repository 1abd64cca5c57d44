// All DOM updates go through these helpers. Content from peers goes only into textContent and
// attributes that cannot run anything; the server's Content-Security-Policy forbids the rest.

const SVG = "http://www.w3.org/2000/svg";

export const byId = (id) => document.getElementById(id);

export function html(name, className = "") {
  const made = document.createElement(name);
  if (className) made.className = className;
  return made;
}

export function svg(name, attributes = {}) {
  return set(document.createElementNS(SVG, name), attributes);
}

export function set(node, attributes) {
  for (const [name, value] of Object.entries(attributes)) {
    if (node.getAttribute(name) !== String(value)) node.setAttribute(name, value);
  }
  return node;
}

// Sets a node's text only if it has changed, or a screen reader would read it again.
export function say(node, text) {
  if (node.textContent !== String(text)) node.textContent = text;
  return node;
}

// The children of `parent`, one for each item, changed in place: focus and reading position stay.
export function keyed(parent, items, key, make, update) {
  const left = new Map([...parent.children].map((child) => [child.dataset.key, child]));
  let next = parent.firstElementChild;
  for (const item of items) {
    const name = String(key(item));
    const child = left.get(name) ?? make(item);
    child.dataset.key = name;
    left.delete(name);
    if (child === next) next = next.nextElementSibling;
    else parent.insertBefore(child, next);
    update(child, item);
  }
  for (const child of left.values()) child.remove();
}

// A sentence whose commands, which are in backticks, are set as code.
export function prose(node, text) {
  if (node.dataset.text === text) return node;
  node.dataset.text = text;
  node.replaceChildren(...text.split(/`([^`]*)`/).map((part, index) => (index % 2 ? say(html("code"), part) : part)));
  return node;
}

// A table's column headings. `kind` returns the class of one.
export function heads(section, names, kind = () => "") {
  keyed(section.querySelector("thead tr"), [...names.entries()], String, ([index, name]) =>
    set(say(html("th", kind(index)), name), { scope: "col" }), () => {});
}

// A table's rows. A cell is a text, or {text, kind: a class, href, isProse, share: 0 to 1 for a bar}.
export function rows(section, items, key, cells) {
  const body = section.querySelector("tbody");
  const columns = section.querySelectorAll("thead th");
  keyed(body, items, key, () => html("tr"), (row, item) => {
    cells(item).forEach((given, index) => {
      const cell = given?.text === undefined ? { text: given } : given;
      const made = row.children[index] ?? row.appendChild(html(index ? "td" : "th"));
      if (!index) made.scope = "row";
      // On a phone each cell shows its column heading.
      set(made, { "data-head": columns[index].textContent });
      if (made.className !== (cell.kind ?? "")) made.className = cell.kind ?? "";
      if (cell.href) {
        set(say(made.firstElementChild ?? made.appendChild(html("a")), cell.text), { href: cell.href });
        return;
      }
      if (cell.share === undefined) {
        (cell.isProse ? prose : say)(made, cell.text);
        return;
      }
      if (!made.firstElementChild) made.append(html("span", "bar"), html("span"));
      made.firstElementChild.style.setProperty("--share", Math.min(1, cell.share));
      say(made.lastElementChild, cell.text);
    });
  });
}

// A list of tiles, each [name, value, meaning, class].
export function drawTiles(list, items) {
  keyed(list, items, ([name]) => name, ([name]) => {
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

export function size(bytes) {
  for (const unit of ["B", "kB", "MB", "GB"]) {
    if (bytes < 1000) return `${unit === "B" ? bytes : bytes.toFixed(1)} ${unit}`;
    bytes /= 1000;
  }
  return `${bytes.toFixed(1)} TB`;
}

// Formats a duration or an age in a single unit.
export function duration(seconds) {
  if (seconds < 100) return `${Math.round(seconds)} s`;
  return seconds < 6000 ? `${Math.round(seconds / 60)} min` : `${Math.round(seconds / 3600)} h`;
}

export const loss = (value) => (value ? value.toFixed(3) : "–");

export const count = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 }).format;
