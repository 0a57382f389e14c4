/** Formats numbers for display. A missing number is a dash. */

const NONE = "–";
const WHOLE = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const SHORT = new Intl.NumberFormat("en", { maximumSignificantDigits: 3, notation: "compact" });
const short = (number) => String(Number(number.toPrecision(number >= 1000 ? 4 : 3)));

/** 1,234,567 @param {?number | bigint} number */
export const count = (number) => (number == null ? NONE : WHOLE.format(number));

/** 1.23M @param {?number} number */
export const compact = (number) => (number == null ? NONE : SHORT.format(number));

/** 1.25M, with enough digits to tell it from the ticks that are `step` away. @param {number} number @param {number} step */
export function axis(number, step) {
  const size = Math.abs(number) || step;
  const digits = Math.min(15, Math.max(1, Math.floor(Math.log10(size)) - Math.floor(Math.log10(step)) + 1));
  const notation = number !== 0 && (size < 1e-4 || size >= 1e15) ? "scientific" : "compact";
  return number.toLocaleString("en", { maximumSignificantDigits: digits, notation });
}

/** 1 key, 2 keys @param {number} number @param {string} noun */
export const plural = (number, noun, nouns = `${noun}s`) => `${count(number)} ${number === 1 ? noun : nouns}`;

/** 1.5 MiB @param {?number} bytes */
export function size(bytes) {
  if (bytes == null) return NONE;
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, bytes)) / 10));
  return `${short(bytes / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

/** 250 µs, 12.5 ms, 3 min 20 s @param {?number} ms */
export function duration(ms) {
  if (ms == null) return NONE;
  if (ms > 0 && ms < 1) return `${short(ms * 1000)} µs`;
  if (ms < 1000) return `${short(ms)} ms`;
  if (ms < 60_000) return `${short(ms / 1000)} s`;
  const units = [["d", 86_400_000], ["h", 3_600_000], ["min", 60_000], ["s", 1000]];
  const at = units.findIndex(([, length]) => ms >= length);
  const [[large, largeMs], [small, smallMs]] = units.slice(at);
  const rest = Math.floor((ms % largeMs) / smallMs);
  return `${Math.floor(ms / largeMs)} ${large}${rest ? ` ${rest} ${small}` : ""}`;
}

/** 14:03:27, in the browser's time zone @param {number} epochMs */
export const time = (epochMs) => new Date(epochMs).toLocaleTimeString("en-GB");

/** 26 Dec 2026, 14:03:27, in the browser's time zone. A deadline can be too late for a Date. @param {number | bigint} epochMs */
export function dateTime(epochMs) {
  const date = new Date(Number(epochMs));
  return Number.isNaN(date.getTime()) ? `Unix time ${epochMs} ms` : date.toLocaleString("en-GB", { dateStyle: "medium", timeStyle: "medium" });
}

/** 12 s ago @param {number} epochMs */
export function ago(epochMs, now = Date.now()) {
  return now - epochMs < 1000 ? "just now" : `${duration(Math.floor((now - epochMs) / 1000) * 1000)} ago`;
}
