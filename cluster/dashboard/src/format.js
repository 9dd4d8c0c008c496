// Formatting of numbers, times and links.
const UNITS = [
  [86400e3, "d"],
  [3600e3, "h"],
  [60e3, "min"],
  [1e3, "s"],
];

export const number = (value) =>
  value.toLocaleString("en", { maximumFractionDigits: value < 10 ? 1 : 0 });
export const pluralize = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;
export const sum = (values) => values.reduce((total, each) => total + each, 0);
export const earliest = (...times) =>
  times.some(Boolean) ? Math.min(...times.filter(Boolean)) : null;
export const firstLine = (text) => text.split("\n")[0].slice(0, 300);
// See protocol/wire/encoded.py.
const CIPHERTEXT =
  /\[encrypted\]\n\nTraceback \(most recent call last\):\n {2}raftq\.codecs:[\w =-]*/g;
export const whyHidden = (encoding) => `${encoding}; only an App with its codecs can read it`;
export const withoutCiphertext = (text) => text.replace(CIPHERTEXT, `<${whyHidden("encrypted")}>`);
export const nameOf = (name) => name ?? "(unnamed)";
export const localTime = (ms) => new Date(ms).toLocaleString("sv");
export const timestamp = (ms) => `${localTime(ms)}\u00a0${zone(ms)}`;
export const ago = (ms, now) => (now - ms < 1000 ? "just now" : `${span(now - ms)} ago`);
export const upcoming = (ms, now) => `${timestamp(ms)} (in ${span(ms - now)})`;
export const rate = (limit) =>
  limit ? `${limit.count} per ${span(limit.per_ms ?? 1000)}` : "unlimited";
export const nonEmpty = (fields) =>
  Object.fromEntries(Object.entries(fields).filter(([, each]) => each));

// Return the browser's time zone at a time, such as UTC or UTC+5:30.
export function zone(ms = Date.now()) {
  const offset = -new Date(ms).getTimezoneOffset();
  const [hours, minutes] = [Math.floor(Math.abs(offset) / 60), Math.abs(offset) % 60];
  return offset ? `UTC${offset < 0 ? "−" : "+"}${hours}${minutes ? `:${minutes}` : ""}` : "UTC";
}

// Rounding never hides that something failed, or that something succeeded.
export function percent(ratio) {
  if (ratio > 0 && ratio < 0.001) return "<0.1%";
  return ratio > 0.99 && ratio < 1 ? ">99%" : `${number(100 * ratio)}%`;
}

export function span(ms) {
  const [size, unit] = UNITS.find(([size]) => ms >= size) ?? [1, "ms"];
  return `${number(Math.max(ms, 0) / size)}\u00a0${unit}`;
}

export function link(view, query = {}) {
  return `#/${view}?${new URLSearchParams(nonEmpty(query))}`.replace(/\?$/, "");
}
