// The part of the page that tells whether the disks are too small.

import { Chart } from "./chart.js";
import { byId, empty, html, meter, render } from "./dom.js";
import { duration, number, percent, rateAxis, size, sum } from "./format.js";

const chart = new Chart(byId("eviction-chart"));

export function showEvictions(period, data) {
  const total = (key) => sum(period.series[key]);
  const count = sum(period.evictions_by_age);
  const refetched = total("refetched_bytes");
  const evicted = total("evicted_bytes");
  // What is fetched again may have been evicted before the period.
  const hasShare = refetched > 0 && refetched <= evicted;
  const figure = (label, value, note) =>
    html("div", {},
      html("dt", { class: "muted" }, label),
      html("dd", {}, html("b", {}, value), " ", html("span", { class: "muted" }, note)));
  render(byId("eviction-figures"),
    figure("Evicted", size(evicted),
      `in ${number(count)} ${count === 1 ? "copy" : "copies"}`),
    figure("Fetched again after an eviction", size(refetched),
      hasShare ? `${percent(refetched, evicted)} of the evicted bytes` : ""));
  chart.show({
    period,
    started_at_s: data.started_at_s,
    series: [{ kind: "evicted", label: "Evicted", values: period.series.evicted_bytes }],
    axis: rateAxis(period.step_s),
    describe: size,
    emptyText: "No evictions in this period",
  });
  showAges(period.evictions_by_age, data.eviction_ages_s);
}

function showAges(counts, bounds_s) {
  if (!sum(counts)) {
    render(byId("eviction-ages"), empty("No evictions", "No node reported one in this period."));
    return;
  }
  const label = (index) => index < bounds_s.length
    ? `Up to ${duration(bounds_s[index])}`
    : `Over ${duration(bounds_s.at(-1))}`;
  render(byId("eviction-ages"), html("ul", {}, counts.map((count, index) =>
    html("li", {},
      html("span", {}, label(index)),
      meter(["evicted", count / Math.max(...counts)]),
      html("b", {}, number(count))))));
}
