// The node table. It is sorted, filtered and paged here, so that all viewers share one document.

import { choose, chosen } from "./choices.js";
import { byId, choice, empty, html, meter, onChoice, render } from "./dom.js";
import { duration, number, size } from "./format.js";
import { keptBytes, keptReasons, showUsage, useMeanings } from "./usage.js";

const PAGE_ROWS = 25;
// In the order of the State column.
const CONDITIONS = {
  lost: { label: "Lost", kind: "bad" },
  silent: { label: "Not responding", kind: "bad" },
  disk_failed: { label: "Disk failed", kind: "bad" },
  mount_hangs: { label: "Mount hangs", kind: "bad" },
  disk_full: { label: "Cache full", kind: "bad" },
  site_gap: { label: "Gap in site list", kind: "warn" },
  transferring: { label: "Transferring", kind: "busy" },
  idle: { label: "Idle", kind: "good" },
};
// For the legend, and the tooltips of the State column.
const MEANINGS = {
  lost: "The daemon has stopped or lost the tracker. The node stays listed for 24 hours",
  silent: "The daemon no longer answers the tracker. After an hour it counts as lost",
  disk_failed: "A cache directory is out of use, because its disk failed, is missing or hangs",
  mount_hangs: "A file server has not answered this node for 10 s",
  disk_full: "Even eviction would make almost no room, within the cache's limits or on its disk",
  site_gap: "The node lacks a path of the site list, or a part of it",
  transferring: "The node takes part in a download",
  idle: "The node is connected, and takes part in no download",
};
const COLUMN_MEANINGS = {
  name: "The name that swarmcache status prints: the host's, with the port if it has several daemons",
  condition: "The first of the states that applies",
  kept: "The room that cannot be evicted, by reason, and its age if the node is slow to measure it."
    + " It can exceed Cached by what jobs have written",
  disk: "Use%, Used and Size of df, over the cache's disks. Blocks that are reserved for root"
    + " count as neither used nor free",
  used: "What the copies take, with the room that is reserved for downloads",
  free: "Avail of df. The cache's limits may let it take less",
  files: "The number of cached files",
  version: "The daemon's version of swarmcache",
  rack: "The setting daemon.rack. The column appears once a node has it",
  address: "Where other nodes reach the daemon",
  since: "How long the node has been connected to this tracker",
};
const ORDER = Object.keys(CONDITIONS);

const isProblem = (condition) => ["bad", "warn"].includes(CONDITIONS[condition].kind);

// A sort key under which node2 precedes node10.
const natural = (text) => text.toLowerCase().replace(/\d+/g, (digits) => digits.padStart(12, "0"));
const text = (value) => html("span", { class: "clipped", title: value }, value);
const usableBytes = (node) => node.occupied_bytes + node.free_bytes;
const fullness = (node) => node.occupied_bytes / usableBytes(node) || 0;

const textColumn = (title, field, missing = "–") => ({
  title,
  key: (node) => natural(node[field]),
  cell: (node) => (node[field] ? text(node[field]) : html("span", { class: "muted" }, missing)),
});
const numberColumn = (title, field, format) => ({
  title,
  numeric: true,
  key: (node) => node[field],
  cell: (node) => (node.capacity_bytes ? format(node[field]) : "–"),
});

const COLUMNS = {
  name: { ...textColumn("Node", "name"), cell: ({ name }) => html("bdi", { class: "name" }, name) },
  condition: { title: "State", key: (node) => ORDER.indexOf(node.condition), cell: badge },
  kept: {
    title: "Not evictable",
    key: (node) => keptBytes([node], data.uses),
    cell: kept,
    largestFirst: true,
  },
  disk: { title: "Disk in use", key: fullness, cell: disk, largestFirst: true },
  used: numberColumn("Cached", "used_bytes", size),
  free: numberColumn("Free", "free_bytes", size),
  files: numberColumn("Files", "file_count", number),
  version: textColumn("Version", "version", "Not reported"),
  rack: textColumn("Rack", "rack"),
  address: textColumn("Address", "address"),
  since: { title: "Connected", numeric: true, key: (node) => -node.since_at_s, cell: since },
};

const view = {
  sort: Object.keys(COLUMNS).find((name) => name === chosen("sort")) ?? null,
  descending: chosen("descending") === "true",
  condition: "",
  page: 0,
};
let data;

// An array of the document as an object. The order is that of NodeRow in document.py.
export function parseNode(row) {
  const [address, name, rack, version, condition, is_connected, since_at_s, ...disk] = row;
  const [capacity_bytes, free_bytes, used_bytes, file_count, occupied_bytes, usage, usage_age_s] = disk;
  return {
    address, name, rack, version, condition, is_connected, since_at_s,
    capacity_bytes, free_bytes, used_bytes, file_count, occupied_bytes, usage, usage_age_s,
  };
}

function badge({ condition }) {
  const { label, kind } = CONDITIONS[condition];
  return html("span", { class: `badge ${kind}`, title: MEANINGS[condition] }, label);
}

function kept(node) {
  if (!node.usage.length) return "–";
  const reasons = keptReasons([node], data.uses);
  const total = size(keptBytes([node], data.uses));
  const age = node.is_connected && node.usage_age_s > 0 && `as of ${duration(node.usage_age_s)} ago`;
  return html("div", { class: "kept" },
    total,
    reasons && html("span", { class: "muted" }, ` (${reasons})`),
    age && [" ", html("span", { class: "queue" }, age)]);
}

function disk(node) {
  if (!node.capacity_bytes) return "–";
  const cached_bytes = Math.min(node.used_bytes, node.occupied_bytes);
  const other_bytes = node.occupied_bytes - cached_bytes;
  const part = (bytes) => bytes / usableBytes(node);
  const percent = Math.ceil((100 * node.occupied_bytes) / usableBytes(node) || 0); // as df rounds
  const title = `${size(cached_bytes)} cached, ${size(other_bytes)} other`;
  return html("div", { class: "disk", title },
    meter(["peers", part(cached_bytes)], ["other", part(other_bytes)]),
    `${percent} % (${size(node.occupied_bytes)} of ${size(node.capacity_bytes)})`);
}

function since(node) {
  const time = duration(data.at_s - node.since_at_s);
  return node.is_connected ? time : `Until ${time} ago`;
}

function change(changes) {
  Object.assign(view, { page: 0 }, changes);
  showNodes(data);
}

byId("filter").addEventListener("input", () => change({}));
onChoice(byId("conditions"), (condition) => change({ condition }));
onChoice(byId("node-footer"), (page) => change({ page: Number(page) }));
onChoice(byId("node-table"), (sort) => {
  const { numeric, largestFirst = Boolean(numeric) } = COLUMNS[sort];
  const order = { sort, descending: sort === view.sort ? !view.descending : largestFirst };
  choose(order);
  change(order);
});
// The browser would leave a focused heading under the first column, which does not scroll.
byId("node-table").addEventListener("focusin", ({ target, currentTarget: table }) => {
  table.parentElement.style.scrollPaddingLeft = `${table.querySelector("th").offsetWidth}px`;
  target.scrollIntoView({ block: "nearest", inline: "nearest" });
});
onChoice(byId("warnings"), (condition) => {
  byId("filter").value = "";
  change({ condition });
  byId("conditions").querySelector("[aria-pressed=true]").focus({ preventScroll: true });
  byId("nodes").scrollIntoView();
});

const explained = (term, meaning) => [html("dt", {}, term), html("dd", {}, meaning)];
render(byId("column-meanings"),
  Object.entries(COLUMNS).map(([name, { title }]) => explained(title, COLUMN_MEANINGS[name])));
render(byId("use-meanings"), useMeanings.map(([label, meaning]) => explained(label, meaning)));
render(byId("state-meanings"),
  ORDER.map((condition) => explained(badge({ condition }), MEANINGS[condition])));

export function showNodes(latest) {
  data = latest;
  const matching = filtered(data.nodes);
  showConditions(matching);
  const nodes = sorted(matching.filter((it) => !view.condition || it.condition === view.condition));
  const lastPage = Math.max(Math.ceil(nodes.length / PAGE_ROWS) - 1, 0);
  view.page = Math.max(Math.min(view.page, lastPage), 0);
  const first = view.page * PAGE_ROWS;
  showUsage(nodes, data.uses);
  showTable(nodes.slice(first, first + PAGE_ROWS));
  render(byId("node-footer"), nodes.length ? pager(first, nodes.length, lastPage) : noNodes());
}

// Whether swarmcache status may print `text` for a node. It may know more daemons of that host.
function isCalled({ name, address }, text) {
  const port = address.slice(address.lastIndexOf(":"));
  return [name, name + port, address].some((each) => each.toLowerCase() === text);
}

// The node that the filter names, so that node1 does not find node10. Otherwise the nodes that
// match every word.
function filtered(nodes) {
  const words = byId("filter").value.toLowerCase().split(/\s+/).filter(Boolean);
  if (!words.length) return nodes;
  const named = nodes.filter((node) => isCalled(node, words.join(" ")));
  if (named.length) return named;
  return nodes.filter(({ name, address, rack, version }) => {
    const fields = `${name} ${address} ${rack} ${version}`.toLowerCase();
    return words.every((word) => fields.includes(word));
  });
}

// Until the viewer chooses a column, nodes with a problem come first. Ties go by name.
function sorted(nodes) {
  const key = COLUMNS[view.sort]?.key ?? ((node) => !isProblem(node.condition));
  const compare = (a, b) => (a > b) - (a < b);
  const sign = view.descending ? -1 : 1;
  return nodes
    .map((node) => ({ node, key: key(node), name: natural(node.name) }))
    .sort((a, b) => sign * compare(a.key, b.key) || compare(a.name, b.name)
      || compare(a.node.address, b.node.address))
    .map(({ node }) => node);
}

// Each state keeps its button, so that the focus stays on the same state.
function showConditions(nodes) {
  const button = (value, label, count) =>
    choice(value, value === view.condition, `${label} `, html("b", {}, number(count)));
  const focused = byId("conditions").contains(document.activeElement) && document.activeElement.value;
  render(byId("conditions"), button("", "All", nodes.length), ORDER.toReversed().map((value) => {
    const count = nodes.filter((node) => node.condition === value).length;
    const hidden = !count && isProblem(value) && value !== view.condition && value !== focused;
    return Object.assign(button(value, CONDITIONS[value].label, count), { hidden });
  }));
}

function showTable(nodes) {
  const hasRacks = data.nodes.some((node) => node.rack);
  const columns = Object.entries(COLUMNS).filter(([name]) => name !== "rack" || hasRacks);
  const kind = ({ numeric }) => (numeric ? "numeric" : undefined);
  const direction = view.descending ? "descending" : "ascending";
  const heading = ([name, column]) =>
    html("th",
      { scope: "col", class: kind(column), "aria-sort": name === view.sort ? direction : undefined },
      choice(name, undefined, column.title));
  const row = (node) =>
    html("tr", { class: node.is_connected ? undefined : "lost" }, columns.map(([name, column]) => (name === "name"
      ? html("th", { scope: "row" }, column.cell(node))
      : html("td", { class: kind(column) }, column.cell(node)))));
  render(byId("node-table"),
    html("thead", {}, html("tr", {}, columns.map(heading))),
    html("tbody", {}, nodes.map(row)));
}

function pager(first, count, lastPage) {
  // A disabled button would lose the focus.
  const button = (label, page) =>
    html("button", { type: "button", value: page, "aria-disabled": page === view.page }, label);
  const last = Math.min(first + PAGE_ROWS, count);
  return html("div", { class: "line" },
    html("span", { class: "muted" }, `${number(first + 1)} to ${number(last)} of ${number(count)}`),
    lastPage > 0 && html("nav", { class: "segments", "aria-label": "Pages" },
      button("First", 0),
      button("Previous", Math.max(view.page - 1, 0)),
      button("Next", Math.min(view.page + 1, lastPage)),
      button("Last", lastPage)));
}

const noNodes = () => (data.nodes.length
  ? empty("No node matches", "Change the filter or the state.")
  : empty("No node has connected yet", "Start a daemon whose cluster.tracker names this tracker."));
