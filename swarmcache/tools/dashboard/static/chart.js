// A stacked bar chart over time, with a tooltip for the pointer and the arrow keys.

import { html, render, svg } from "./dom.js";
import { clock, number, sum } from "./format.js";

const MARGIN = { top: 8, right: 16, bottom: 22, left: 76 };
const TICKS_S = [60, 120, 300, 600, 900, 1800, 3600, 7200, 10800, 21600, 43200];
const TIME_LABEL_PX = 80;
const VALUE_LABEL_PX = 44;

// The smallest of 1, 2, 5, 10, 20, ... that is at least `value`.
function roundUp(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return power * [1, 2, 5, 10].find((factor) => factor * power >= value);
}

export class Chart {
  #element;
  #data = null;
  #selected = null; // the index of the bar with the tooltip

  constructor(element) {
    this.#element = element;
    new ResizeObserver(() => this.#draw()).observe(element);
    element.addEventListener("pointermove", (event) => this.#point(event));
    element.addEventListener("pointerdown", (event) => this.#point(event));
    element.addEventListener("pointerleave", () => this.#select(null));
    element.addEventListener("blur", () => this.#select(null));
    element.addEventListener("keydown", (event) => this.#press(event));
  }

  // `data` has these keys:
  //   period       as in the tracker's document
  //   started_at_s nothing is known before this time
  //   series       [{kind, label, values}], from the bottom up; `kind` is the CSS class
  //   axis         (largest bar) => {unit, suffix, tickMin}, for the labels of the value axis
  //   describe     (value) => its text in the tooltip
  //   emptyText    shown if all values are zero
  //   left         the width of the value axis, if it is not the usual one
  show(data) {
    this.#data = data;
    this.#draw();
  }

  #plot() {
    const { clientWidth, clientHeight } = this.#element;
    const left = this.#data.left ?? MARGIN.left;
    const [right, bottom] = [clientWidth - MARGIN.right, clientHeight - MARGIN.bottom];
    const { step_s, steps, end_at_s } = this.#data.period;
    const start_s = end_at_s - step_s * steps;
    const bar = (right - left) / steps;
    const x = (at_s) => left + (bar * (at_s - start_s)) / step_s;
    return { left, right, top: MARGIN.top, bottom, start_s, bar, x };
  }

  #point(event) {
    const { left, bar } = this.#plot();
    const x = event.clientX - this.#element.getBoundingClientRect().left;
    const index = Math.floor((x - left) / bar);
    this.#select(index >= 0 && index < this.#data.period.steps ? index : null);
  }

  #press(event) {
    const last = this.#data.period.steps - 1;
    const index = {
      ArrowLeft: Math.max((this.#selected ?? last + 1) - 1, 0),
      ArrowRight: Math.min((this.#selected ?? last) + 1, last),
      Home: 0,
      End: last,
      Escape: null,
    }[event.key];
    if (index === undefined) return;
    event.preventDefault();
    this.#select(index);
  }

  #select(index) {
    if (index === this.#selected) return;
    this.#selected = index;
    this.#draw();
  }

  #draw() {
    if (!this.#data || !this.#element.clientWidth) return;
    const { period, series, axis, emptyText } = this.#data;
    if (this.#selected >= period.steps) this.#selected = null;
    const plot = this.#plot();
    const totals = Array.from({ length: period.steps }, (_, index) =>
      sum(series.map(({ values }) => values[index])));
    const largest = Math.max(...totals);
    const { unit, suffix, tickMin } = axis(largest);
    const ticksMax = Math.max(Math.floor((plot.bottom - plot.top) / VALUE_LABEL_PX), 1);
    const tick = roundUp(Math.max(largest / unit / ticksMax, tickMin));
    const ticks = Math.max(Math.ceil(largest / unit / tick), 1);
    const y = (value) => plot.bottom - ((plot.bottom - plot.top) * value) / (ticks * tick * unit);
    const grid = Array.from({ length: largest ? ticks + 1 : 1 }, (_, index) => {
      const at = Math.round(y(index * tick * unit)) + 0.5;
      return [
        svg("line", { x1: plot.left, x2: plot.right, y1: at, y2: at }),
        svg("text", { class: "value", x: plot.left - 8, y: at + 4 },
          index ? number(index * tick) + suffix : "0"),
      ];
    });
    render(this.#element,
      svg("svg", { "aria-hidden": true },
        svg("g", {}, this.#shading(plot)),
        svg("g", {}, grid),
        svg("g", {}, this.#timeLabels(plot)),
        svg("g", {}, this.#bars(plot, y))),
      html("div", { "aria-live": "polite" }, this.#selected !== null && this.#tooltip(plot)),
      !largest && html("p", { class: "nothing" }, emptyText));
    if (this.#selected !== null) this.#placeTooltip(plot);
  }

  // Beside the selected bar, on the side with more room, and always within the chart.
  #placeTooltip({ left, right, bar }) {
    const tooltip = this.#element.querySelector(".tooltip");
    const x = left + (this.#selected + 0.5) * bar;
    const wanted = x < (left + right) / 2 ? x + 12 : x - 12 - tooltip.offsetWidth;
    const rightmost = this.#element.clientWidth - tooltip.offsetWidth;
    tooltip.style.left = `${Math.max(Math.min(wanted, rightmost), 0)}px`;
  }

  // The time before the tracker's start, and the selected bar.
  #shading({ left, top, bottom, bar, x }) {
    const band = (kind, from, width) =>
      svg("rect", { class: kind, x: from, y: top, width, height: bottom - top });
    const unknown = x(this.#data.started_at_s) - left;
    return [
      unknown > 0 && band("unknown", left, unknown),
      unknown > 180 && svg("text", { class: "note", x: left + 10, y: top + 18 },
        "Before the tracker started"),
      this.#selected !== null && band("selected", left + this.#selected * bar, bar),
    ];
  }

  #timeLabels({ bottom, start_s, x }) {
    const tick_s = TICKS_S.find((s) => x(s) - x(0) >= TIME_LABEL_PX) ?? TICKS_S.at(-1);
    const zone_s = 60 * new Date(1000 * start_s).getTimezoneOffset(); // ticks at round local times
    const labels = [];
    let at_s = Math.ceil((start_s - zone_s) / tick_s) * tick_s + zone_s;
    for (; at_s <= this.#data.period.end_at_s; at_s += tick_s) {
      const at = Math.round(x(at_s)) + 0.5;
      labels.push(
        svg("line", { x1: at, x2: at, y1: bottom, y2: bottom + 5 }),
        svg("text", { class: "time", x: at, y: bottom + 18 }, clock(at_s)));
    }
    return labels;
  }

  // One path per series.
  #bars({ left, bar }, y) {
    const gap = bar > 8 ? 2 : bar > 4 ? 1 : 0;
    const below = new Array(this.#data.period.steps).fill(0);
    return this.#data.series.map(({ kind, values }) => {
      const outlines = values.map((value, index) => {
        const base = y(below[index]);
        below[index] += value;
        const top = Math.min(y(below[index]), base - 1); // a small value stays visible
        return value ? `M${left + index * bar + gap / 2} ${base}V${top}h${bar - gap}V${base}z` : "";
      });
      return svg("path", { class: kind, d: outlines.join("") });
    });
  }

  #tooltip({ start_s }) {
    const { period: { step_s, steps }, series, describe } = this.#data;
    const index = this.#selected;
    const time = (step) => clock(start_s + step * step_s, step_s < 60);
    return html("div", { class: "tooltip" },
      html("strong", {}, `${time(index)} to ${index === steps - 1 ? "now" : time(index + 1)}`),
      series.toReversed().map(({ kind, label, values }) =>
        html("div", {},
          html("i", { class: `swatch ${kind}` }), label, html("b", {}, describe(values[index])))));
  }
}
