// What happens now: warnings, running transfers and the slots of the file servers.

import { byId, choice, empty, html, meter, render } from "./dom.js";
import { counted, duration, number, size } from "./format.js";
import { keptReasons } from "./usage.js";

const SLOT_CELLS_MAX = 32;
const REASONS_MAX = 3;

export function showActivity(data) {
  render(byId("warnings"),
    data.warnings.length ? data.warnings.map((each) => warning(each, data)) : noWarnings());
  const { transfers, transfer_count: count, file_servers: servers } = data;
  render(byId("transfers-note"), count > transfers.length
    ? `The ${transfers.length} largest of ${number(count)}`
    : count > 0 && "Progress over the nodes");
  render(byId("transfers"), count
    ? html("ul", { class: "rows" }, transfers.map(transfer))
    : empty("No transfers are running", "A file appears here while nodes download it."));
  const load = (server) => server.slots_used + server.waiting;
  render(byId("file-servers"), servers.length
    ? html("ul", { class: "rows" },
      servers.toSorted((a, b) => !load(a) - !load(b)).map(fileServer))
    : empty("No file server used yet", "Each appears here after its first transfer."));
}

const noWarnings = () =>
  html("li", { class: "good" },
    html("span", { class: "sign", "aria-hidden": true }, "✓"),
    html("p", {}, html("strong", {}, "No warnings")));

function warning({ title, advice, subjects, count, severe, condition }, { nodes, uses }) {
  const reasons = condition === "disk_full"
    && keptReasons(nodes.filter((node) => node.condition === condition), uses, REASONS_MAX);
  const more = count > subjects.length ? ` and ${number(count - subjects.length)} more` : "";
  const names = subjects.map((name, index) =>
    [index > 0 && ", ", html("bdi", { class: "name" }, name)]);
  return html("li", { class: severe ? "bad" : "warn" },
    html("span", { class: "sign", role: "img", "aria-label": severe ? "Error" : "Warning" }, "!"),
    html("p", {},
      html("span", {}, html("strong", {}, title), count > 0 && [": ", names, more]),
      reasons && html("span", {}, `Not evictable there: ${reasons}.`),
      html("span", { class: "muted" }, advice)),
    condition && choice(condition, undefined, "Show nodes"));
}

function transfer(each) {
  const facts = [
    `${number(each.complete)} of ${counted(each.nodes, "node")} complete`,
    each.unreported > 0 && `${number(each.unreported)} not reported`,
  ];
  const column = (percent) =>
    html("span", { title: `${percent} %` },
      html("span", { class: percent < 100 ? "peers" : "hits", style: `height: ${percent}%` }));
  return html("li", { class: "transfer" },
    html("div", {},
      html("div", { class: "clipped" }, html("strong", {}, `Transfer ${each.number}`),
        ` · ${size(each.size_bytes)} from `, html("bdi", {}, each.file_server)),
      html("div", { class: "muted" }, facts.filter(Boolean).join(", "), " ",
        each.waits_for_slot && html("span", { class: "badge warn" }, "Waiting for a slot"))),
    html("div", { class: "progress", "aria-hidden": true }, each.percents.map(column)),
    html("b", {}, each.done_percent === null ? "–" : `${each.done_percent} %`));
}

function fileServer({ name, slots_max, slots_used, waiting, waiting_longest_s, read_bytes }) {
  const slots = slots_max > SLOT_CELLS_MAX
    ? meter(["server", slots_used / slots_max])
    : html("div", { class: "slots", "aria-hidden": true },
      Array.from({ length: slots_max }, (_, index) =>
        html("span", { class: index < slots_used ? "server" : "" })));
  return html("li", {},
    html("div", { class: "line" },
      html("strong", { class: "clipped", title: name }, name),
      html("b", {}, `${number(slots_used)} of ${number(slots_max)}`)),
    slots,
    html("div", { class: "line muted" },
      html("span", {}, `${size(read_bytes)} read since the tracker started`),
      html("span", { class: waiting ? "queue" : "" }, waiting
        ? `${number(waiting)} waiting, longest ${duration(waiting_longest_s)}`
        : "None waiting")));
}
