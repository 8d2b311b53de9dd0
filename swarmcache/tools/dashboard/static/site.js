// The site list: how many nodes have each path. The card is hidden while there is no list.

import { byId, html, meter, render } from "./dom.js";
import { counted, duration, number, size } from "./format.js";

// Each follows a number of nodes. Any other state is a check that has failed.
const STATES = new Map(Object.entries({
  fetching: "fetching it",
  down: "down",
  unlisted: "not listing it",
  unreadable: "unable to read it",
  incomplete: "with only a part of it",
  no_space: "without room for it",
  disk_failed: "with a failed disk",
  file_server_hangs: "waiting for a hung file server",
  source_changed: "waiting for it to stop changing",
}));

export function showSite({ site }) {
  byId("site").hidden = !site.length;
  render(byId("site-paths"), site.map(row));
}

function row({ name, size_bytes, nodes, holders, gaps, oldest_check_s, states }) {
  const counts = new Map();
  for (const [state, count] of Object.entries(states)) {
    const words = STATES.get(state) ?? "with a failed check";
    counts.set(words, (counts.get(words) ?? 0) + count);
  }
  const others = [...counts].map(([words, count]) => `${number(count)} ${words}`);
  const facts = holders
    ? `${size(size_bytes)}, oldest check ${duration(oldest_check_s)} ago`
    : "No node has a complete copy";
  return html("li", {},
    html("div", { class: "line" },
      html("strong", { class: "clipped", title: name }, html("bdi", {}, name)),
      html("b", {}, `${number(holders)} of ${counted(nodes, "node")}`)),
    meter(["hits", holders / nodes]),
    html("div", { class: "line muted" },
      html("span", {}, facts),
      html("span", { class: gaps ? "queue" : "" }, others.join(", "))));
}
