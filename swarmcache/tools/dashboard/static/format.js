// Numbers, sizes and times as text.

const UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
const NUMBER = new Intl.NumberFormat("en");

export const sum = (values) => values.reduce((total, value) => total + value, 0);

export const number = (value) => NUMBER.format(value);

export const counted = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;

// The largest binary unit that is at most `bytes`, as [bytes per unit, name].
export function unitOf(bytes) {
  const power = Math.min(Math.floor(Math.log2(Math.max(bytes, 1)) / 10), UNITS.length - 1);
  return [1024 ** power, UNITS[power]];
}

// The axis of a chart whose bars are the bytes of `step_s` seconds.
export const rateAxis = (step_s) => (largest) => {
  const [unit, name] = unitOf(largest / step_s);
  return { unit: unit * step_s, suffix: ` ${name}/s`, tickMin: 0.1 };
};

export function size(bytes) {
  const [unit, name] = unitOf(bytes);
  const value = bytes / unit;
  return `${value.toFixed(unit === 1 || value >= 100 ? 0 : 1)} ${name}`;
}

// Rounded down, so that "100.0 %" means all.
export const percent = (part, whole) => `${(Math.floor((1000 * part) / whole) / 10).toFixed(1)} %`;

export function duration(seconds) {
  if (seconds < 60) return `${Math.max(Math.floor(seconds), 0)} s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min`;
  if (seconds < 48 * 3600) return `${Math.floor(seconds / 3600)} h`;
  return `${Math.floor(seconds / 86400)} days`;
}

// A Unix time in the viewer's time zone.
export const clock = (at_s, withSeconds = false) =>
  new Date(1000 * at_s).toTimeString().slice(0, withSeconds ? 8 : 5);
