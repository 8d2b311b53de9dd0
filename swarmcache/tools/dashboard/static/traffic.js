// The parts of the page that cover a period: the summary, the traffic, fallbacks and evictions.

import { Chart } from "./chart.js";
import { choose, chosen } from "./choices.js";
import { byId, choice, empty, html, meter, onChoice, render } from "./dom.js";
import { showEvictions } from "./evictions.js";
import { counted, duration, number, percent, rateAxis, size, sum } from "./format.js";

const SOURCES = [
  { key: "file_server_bytes", kind: "server", label: "File servers" },
  { key: "peer_bytes", kind: "peers", label: "Peers" },
  { key: "hit_bytes", kind: "hits", label: "Cache hits" },
];
const REASONS = {
  no_space: "No room in the cache",
  user_limit: "User's limit reached",
  disk_failed: "Cache disk failed",
  timeout: "Job's timeout reached",
  stalled: "Download stalled",
  no_tracker: "No tracker",
  source_changed: "Source changed",
  source_failed: "Reading the source failed",
  file_server_hangs: "File server hangs",
  uncacheable: "Cannot be cached",
  copy_unusable: "Copy is unusable",
  overloaded: "Daemon overloaded",
  daemon_failed: "Daemon failed",
  other: "Other",
};
const DEFAULT_PERIOD_MAX_S = 6 * 3600;

const trafficChart = new Chart(byId("traffic"));
const fallbackChart = new Chart(byId("fallback-chart"));
const hiddenSources = new Set();
let data;

const lengthOf = (period) => period.step_s * period.steps;

onChoice(byId("periods"), (period) => {
  choose({ period });
  showTraffic(data);
});
onChoice(byId("sources"), (key) => {
  if (!hiddenSources.delete(key)) hiddenSources.add(key);
  showTraffic(data);
});

export function showTraffic(latest) {
  data = latest;
  // By default the longest period that the tracker's history fills by half.
  const running_s = data.at_s - data.started_at_s;
  const limit_s = Number(chosen("period")) || Math.min(2 * running_s, DEFAULT_PERIOD_MAX_S);
  const period = data.periods.findLast((each) => lengthOf(each) <= limit_s) ?? data.periods[0];
  render(byId("periods"), data.periods.map((each) =>
    choice(lengthOf(each), each === period, duration(lengthOf(each)))));
  const covered = running_s < lengthOf(period)
    ? `since the tracker started, ${duration(running_s)} ago`
    : `in the last ${duration(lengthOf(period))}`;
  for (const label of document.querySelectorAll(".period")) render(label, covered);
  showSummary(period);
  showSources(period);
  showFallbacks(period);
  showEvictions(period, data);
}

function showSummary(period) {
  const total = (key) => sum(period.series[key]);
  const [server, peers, hits] = SOURCES.map(({ key }) => total(key));
  const all = server + peers + hits;
  const share = (bytes) => (all ? `${percent(bytes, all)} of all bytes` : "None in this period");
  const requests = total("requests");
  const tile = (kind, label, value, note) =>
    html("div", { class: "card" },
      html("dt", {}, kind && html("i", { class: `swatch ${kind}` }), label),
      html("dd", { class: "figure" }, value),
      html("dd", { class: "muted" }, note));
  render(byId("summary"),
    tile("", "File server load saved", all ? percent(peers + hits, all) : "–",
      all ? `${size(peers + hits)} of ${size(all)}` : "Nothing delivered"),
    tile("server", "From file servers", size(server), share(server)),
    tile("peers", "From peers", size(peers), share(peers)),
    tile("hits", "From cache hits", size(hits),
      `${number(total("hits"))} of ${counted(requests, "request")}`),
    tile("fallback", "Fallbacks", number(total("fallbacks")), "Original path returned"),
    tile("", "Nodes connected now", number(data.nodes.filter((node) => node.is_connected).length),
      absentNodes()));
}

// In the words of the node table. A tracker knows of no loss before its start.
function absentNodes() {
  const count = (condition) => data.nodes.filter((node) => node.condition === condition).length;
  const [silent, lost] = [count("silent"), count("lost")];
  const known_s = Math.min(data.at_s - data.started_at_s, data.lost_listed_s);
  return [
    silent > 0 && html("div", {}, `${number(silent)} not responding`),
    html("div", {}, `${lost ? number(lost) : "None"} lost in the last ${duration(known_s)}`),
  ];
}

function showSources(period) {
  render(byId("sources"), SOURCES.map(({ key, kind, label }) =>
    choice(key, !hiddenSources.has(key), html("i", { class: `swatch ${kind}` }), label)));
  trafficChart.show({
    period,
    started_at_s: data.started_at_s,
    series: SOURCES.filter(({ key }) => !hiddenSources.has(key))
      .map((source) => ({ ...source, values: period.series[source.key] })),
    axis: rateAxis(period.step_s),
    describe: size,
    emptyText: hiddenSources.size ? "No traffic from these sources" : "No traffic in this period",
  });
}

function showFallbacks(period) {
  const reasons = Object.entries(period.fallbacks).sort((a, b) => b[1] - a[1]);
  byId("fallback-chart").hidden = !reasons.length;
  if (!reasons.length) {
    render(byId("fallbacks"), empty("No fallbacks", "No node reported one in this period."));
    return;
  }
  fallbackChart.show({
    period,
    started_at_s: data.started_at_s,
    series: [{ kind: "fallback", label: "Fallbacks", values: period.series.fallbacks }],
    axis: () => ({ unit: 1, suffix: "", tickMin: 1 }),
    describe: number,
    left: 52,
  });
  render(byId("fallbacks"), html("ul", { class: "rows" }, reasons.map(([reason, count]) =>
    html("li", {},
      html("div", { class: "line" },
        html("span", { class: "clipped" }, Object.hasOwn(REASONS, reason) && `${REASONS[reason]} `,
          html("code", {}, reason)),
        html("b", {}, number(count))),
      meter(["fallback", count / reasons[0][1]])))));
}
