// The site list: how many nodes have each path. The card is hidden while there is no list.

import { byId, html, meter, render } from "./dom.js";
import { counted, duration, number, size } from "./format.js";

export function showSite({ site }) {
  byId("site").hidden = !site.length;
  render(byId("site-paths"), site.map(row));
}

function row({ name, size_bytes, nodes, holders, gaps, oldest_check_s, states }) {
  const others = Object.entries(states).map(([state, count]) => `${number(count)} ${state}`);
  const facts = holders
    ? `${size(size_bytes)}, oldest check ${duration(oldest_check_s)} ago`
    : "No node has it yet";
  return html("li", {},
    html("div", { class: "line" },
      html("strong", { class: "clipped", title: name }, html("bdi", {}, name)),
      html("b", {}, `${number(holders)} of ${counted(nodes, "node")}`)),
    meter(["hits", holders / nodes]),
    html("div", { class: "line muted" },
      html("span", {}, facts),
      html("span", { class: gaps ? "queue" : "" }, others.join(", "))));
}
