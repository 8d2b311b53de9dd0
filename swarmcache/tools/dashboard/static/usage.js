// The bytes in the nodes' caches, by the reason for which they are there.

import { byId, html, meter, render } from "./dom.js";
import { counted, duration, size, sum } from "./format.js";

// The label and the meaning of each value of Use in usage.py.
const USES = {
  pinned: ["Pinned", "Copies that a user or the site list has pinned"],
  claimed: ["Claimed", "Copies that a running job has got"],
  held: ["Held", "Copies that a Python program holds"],
  in_use: ["In use", "Copies that a process has open, or that a request works on"],
  young: ["Young", "Copies that were used within cache.min_age"],
  job_trees: ["Job trees", "What only the trees of run --data have"],
  added: ["Added", "Files that jobs have written among the copies"],
  unfinished: ["Unfinished", "Running downloads, with the room that they have reserved"],
  outputs: ["Outputs", "The outputs of cf -d"],
  idle: ["Idle", "All that may be evicted"],
  overhead: ["Overhead", "The index, directories and links"],
};

export const useMeanings = Object.values(USES);

// The sums over some nodes, as [{label, meaning, is_kept, bytes}]. `uses`: as in the document.
const totals = (nodes, uses) => uses.map(({ name, is_kept }, index) => {
  const [label, meaning] = USES[name];
  return { label, meaning, is_kept, bytes: sum(nodes.map(({ usage }) => usage[index] ?? 0)) };
});
const bytesOf = (parts) => sum(parts.map(({ bytes }) => bytes));

// The room of some nodes that cannot be evicted.
export const keptBytes = (nodes, uses) => bytesOf(totals(nodes, uses).filter((it) => it.is_kept));

// The largest `count` reasons of that room, such as "2.0 GiB claimed, 1.0 GiB pinned".
export const keptReasons = (nodes, uses, count = Infinity) =>
  totals(nodes, uses)
    .filter(({ is_kept, bytes }) => is_kept && bytes)
    .sort((a, b) => b.bytes - a.bytes)
    .slice(0, count)
    .map(({ label, bytes }) => `${size(bytes)} ${label.toLowerCase()}`)
    .join(", ");

// What the sums over `reporting`, which are some of `nodes`, leave out or show late.
function caveats(nodes, reporting) {
  const lost = nodes.filter((node) => !node.is_connected).length;
  const ages_s = reporting.map((node) => node.usage_age_s).filter(Boolean);
  const oldest = duration(ages_s.reduce((a, b) => Math.max(a, b), 0));
  return [
    lost && `The sums leave out ${counted(lost, "lost node")}.`,
    ages_s.length && `The figures of ${counted(ages_s.length, "node")} are up to ${oldest} old.`,
  ].filter(Boolean).join(" ");
}

// Shows the sums over those of `nodes` that are connected and report their usage.
export function showUsage(nodes, uses) {
  const reporting = nodes.filter((node) => node.is_connected && node.usage.length);
  const parts = totals(reporting, uses);
  const all_bytes = bytesOf(parts);
  const item = ({ label, meaning, bytes }) =>
    html("div", { class: bytes ? undefined : "muted", title: meaning },
      html("dt", {}, label),
      html("dd", {}, html("b", {}, size(bytes)), meter(["peers", bytes / all_bytes || 0])));
  const group = (title, items) =>
    html("section", { style: `flex-grow: ${items.length}` },
      html("h3", {}, `${title} `, html("b", {}, size(bytesOf(items)))),
      html("dl", {}, items.map(item)));
  const note = caveats(nodes, reporting);
  render(byId("usage"),
    group(`Not evictable on ${counted(reporting.length, "node")}`,
      parts.filter(({ is_kept }) => is_kept)),
    group("Rest of the cache", parts.filter(({ is_kept }) => !is_kept)),
    note && html("p", { class: "muted" }, note));
}
